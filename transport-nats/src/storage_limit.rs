//! Warns of a cluster in which the streams can fill the servers.
//!
//! A full account or stream only rejects new messages. A full server also stops replicating acknowledgements and purges, so no
//! client can free space. This is no [obstacle](crate::reports::Reports::add_obstacle), because no work waits yet.

use postrider_core::Result;
use serde_json::Value;

use crate::{
    link::{Link, count},
    streams::{self, DELAYED},
};

/// Logs the warning if it applies. A failed lookup is no reason to end the session, and the next one repeats it.
pub(crate) async fn check(link: &Link) {
    if link.is_cluster && matches!(is_missing(link).await, Ok(true)) {
        tracing::warn!(
            "the NATS cluster has no storage limit, and stops for good if its servers become full; give the account a \
             `max_file` below the storage of the servers, or set `max_bytes` in the URL before the streams exist"
        );
    }
}

async fn is_missing(link: &Link) -> Result<bool> {
    // Of all streams, only this one cannot get a limit after its creation.
    let Some(stream) = streams::find(link, &link.names.stream(DELAYED)).await? else {
        return Ok(false);
    };
    let are_new_limited = link.url.max_bytes.is_some() || link.url.is_provisioned;
    let is_limited = count(&stream.0["config"]["max_bytes"]) > 0;
    if stream.replicas() < 2 || (is_limited && are_new_limited) {
        return Ok(false);
    }
    let account = link.api("INFO".to_owned(), Value::Null).await?.value()?;
    let limits = limits_of(&account, stream.replicas());
    let is_unlimited = limits["max_storage"].as_i64().is_some_and(|bytes| bytes < 0);
    Ok(is_unlimited && !(is_limited && limits["max_bytes_required"] == true))
}

/// An account of an operator can have other limits for each number of replicas.
fn limits_of(account: &Value, replicas: u64) -> &Value {
    &account["tiers"].get(format!("R{replicas}")).unwrap_or(account)["limits"]
}

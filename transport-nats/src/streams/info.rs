//! Looks up streams, and identifies those that an operator has created or edited.

use postrider_core::{Error, ErrorKind, Result};
use serde_json::{Value, json};

use crate::{
    link::{Link, code, count},
    names::short_hash,
    record::Arguments,
};

pub(super) const FORMAT: &str = "1";

/// Of a stream of delayed messages without schedules. A client that knows only the first format would move them at once.
pub(super) const FORMAT_WITHOUT_SCHEDULES: &str = "2";

/// The stable name of a consumer, and the start of any other.
pub(super) const WORKERS: &str = "workers";

/// The configuration and state of a stream.
#[derive(Debug)]
pub(crate) struct StreamInfo(pub(crate) Value);

impl StreamInfo {
    fn metadata(&self, name: &str) -> &str {
        self.0["config"]["metadata"][name].as_str().unwrap_or_default()
    }

    /// A stream that is created again gets a new ID.
    pub(crate) fn id(&self) -> &str {
        self.0["id"].as_str().unwrap_or_else(|| self.metadata("postrider.id"))
    }

    /// Whether a transport has created it, and no tool has taken it over.
    pub(crate) fn is_own(&self) -> bool {
        !self.metadata("postrider.id").is_empty()
    }

    /// Whether the transport may change and delete it.
    pub(crate) fn is_managed(&self, link: &Link) -> bool {
        self.is_own() && !link.url.is_provisioned
    }

    pub(crate) fn is_work_queue(&self) -> bool {
        self.0["config"]["retention"] == "workqueue"
    }

    pub(crate) fn followers(&self) -> impl Iterator<Item = &Value> {
        self.0["cluster"]["replicas"].as_array().into_iter().flatten()
    }

    /// A stream without one is described by a replica, which may be behind.
    pub(crate) fn has_leader(&self) -> bool {
        self.0["cluster"].is_null() || self.0["cluster"]["leader"].is_string()
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.0["config"]["storage"] == "memory"
    }

    pub(crate) fn replicas(&self) -> u64 {
        count(&self.0["config"]["num_replicas"])
    }

    pub(crate) fn arguments(&self) -> Option<Arguments> {
        serde_json::from_str(self.metadata("postrider.queue")).ok()
    }
}

pub(crate) async fn find(link: &Link, stream: &str) -> Result<Option<StreamInfo>> {
    let asked = link.env.now();
    let found =
        link.api(format!("STREAM.INFO.{stream}"), Value::Null).await?.unless(code::NO_STREAM)?;
    let Some(mut info) = found.map(StreamInfo) else { return Ok(None) };
    if !["", FORMAT, FORMAT_WITHOUT_SCHEDULES].contains(&info.metadata("postrider.format")) {
        let why = "a later release has created the stream; upgrade, or use another namespace";
        return Err(
            Error::new(ErrorKind::Unsupported, "JetStream", why).with_context("stream", stream)
        );
    }
    if let Some(time) = info.0["ts"].as_str().and_then(|it| it.parse().ok()) {
        link.clock.set(info.0["cluster"]["leader"].as_str().unwrap_or_default(), time, asked);
    }
    if !info.is_own() {
        let known = match info.is_work_queue() {
            true => id_of_consumer(link, stream).await?,
            false => None,
        };
        info.0["id"] =
            json!(known.unwrap_or_else(|| short_hash(&format!("{stream} {}", info.0["created"]))));
    }
    Ok(Some(info))
}

/// Returns the ID of a stream from the transport's consumer, which keeps it if a tool replaces the stream's metadata.
pub(crate) async fn id_of_consumer(link: &Link, stream: &str) -> Result<Option<String>> {
    let page =
        link.api(format!("CONSUMER.NAMES.{stream}"), Value::Null).await?.unless(code::NO_STREAM)?;
    let page = page.unwrap_or_default();
    let Some(rest) = page["consumers"][0].as_str().and_then(|it| it.strip_prefix(WORKERS)) else {
        return Ok(None);
    };
    if !rest.is_empty() {
        return Ok(rest.strip_prefix('-').filter(|it| it.len() == 16).map(str::to_owned));
    }
    let state = link
        .api(format!("CONSUMER.INFO.{stream}.{WORKERS}"), Value::Null)
        .await?
        .unless(code::NO_CONSUMER)?;
    Ok(state.and_then(|it| Some(it["config"]["metadata"]["postrider.id"].as_str()?.to_owned())))
}

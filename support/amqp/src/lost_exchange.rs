//! Reports a deleted exchange that the client uses, but cannot declare again.

use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Topology};
use tokio::time::sleep;

use crate::{Client, admin::Admin, is_temporary_exchange};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

fn entity(exchange: &str) -> String {
    format!("exchange '{exchange}'")
}

async fn exists(client: &Client, exchange: &str) -> Option<bool> {
    let connection = client.current_connection()?;
    Admin::new(&*connection, client.call("declare")).has_exchange(exchange).await.ok()
}

/// Call this if declaring `topology` has failed. Its exchanges that existed earlier are missing until they return.
pub(crate) async fn report(client: &Arc<Client>, topology: &Topology, error: &Error) {
    if !matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::NotFound) {
        return;
    }
    for exchange in topology.exchanges.iter().filter(|it| !is_temporary_exchange(it)) {
        let (name, entity) = (exchange.name.clone(), entity(&exchange.name));
        let has_existed = client.record().topology().exchanges.iter().any(|it| it.name == name);
        let is_reported = || client.health().missing.iter().any(|it| it.entity == entity);
        if !has_existed || exists(client, &name).await != Some(false) || is_reported() {
            continue;
        }
        client.set_missing(&entity, error);
        let (client, shutdown) = (client.clone(), client.shutdown().clone());
        tokio::spawn(shutdown.run_until_cancelled_owned(async move {
            while exists(&client, &name).await != Some(true) {
                sleep(CHECK_INTERVAL).await;
            }
            client.clear_missing(&entity);
        }));
    }
}

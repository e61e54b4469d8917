use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use postrider_core::connection::{Pacing, jittered};
use tokio::time::{sleep, timeout};

use crate::{
    Client, Connection,
    majority::leave_minority,
    recovery::restore,
    replaceable::{lease, lease_names::LeaseNames},
};

/// Publishing waits for restored queues, so that the first messages are not published to missing ones.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Replaces lost connections until the client is closed.
pub(crate) async fn supervise(client: &Arc<Client>, mut connection: Arc<dyn Connection>) {
    let mut pacing = Pacing::new(client.options().max_reconnect_pause);
    let mut leases = LeaseNames::default();
    loop {
        let opened = client.env().now();
        tokio::select! {
            () = watch(client, &connection, &mut leases) => {}
            () = client.shutdown().cancelled() => {
                connection.close().await;
                return;
            }
        };
        // Closing a broken connection may take a while.
        let lost = connection.clone();
        tokio::spawn(async move { lost.close().await });
        if !client.disconnected(connection.status()) {
            return;
        }
        if let Some(pause) = pacing.after_loss(client.env().now() - opened)
            && wait(client, pause).await.is_none()
        {
            return;
        }
        let epoch = connection.status().epoch() + 1;
        let Some(next) = reconnect(client, epoch, &mut pacing).await else { return };
        connection = next;
    }
}

/// Restores topology and consumers, and ends with the connection.
async fn watch(client: &Arc<Client>, connection: &Arc<dyn Connection>, leases: &mut LeaseNames) {
    let status = connection.status();
    let restoring = async {
        if status.epoch() > 1 {
            let mut restoring = pin!(restore(client, connection));
            let is_complete = timeout(GRACE_PERIOD, &mut restoring).await.is_ok();
            client.reconnected(connection);
            if !is_complete {
                restoring.await;
            }
        }
        pending::<()>().await;
    };
    let watching = async {
        let mut blocked = status.blocked();
        loop {
            let reason = blocked.borrow_and_update().clone();
            client.set_blocked(reason);
            if blocked.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    };
    tokio::select! {
        biased;
        () = status.lost() => {}
        () = watching => {}
        () = leave_minority(client, connection) => {}
        () = restoring => {}
        () = lease::keep(client, connection, leases) => {}
        () = client.links().close_idle(&**connection) => {}
    }
}

/// Returns `None` if the client is closed. A running attempt is not cancelled, so that its connection can be closed.
async fn reconnect(
    client: &Client,
    epoch: u64,
    pacing: &mut Pacing,
) -> Option<Arc<dyn Connection>> {
    loop {
        let attempt = client.connector().connect(epoch).await;
        let event = match &attempt {
            Ok(connection) => client.history().connected(connection.status().node()),
            Err(error) => client.history().failed(error, client.env().now()),
        };
        if let Some(event) = event {
            client.events().send(event);
        }
        if let Ok(connection) = attempt {
            return Some(connection);
        }
        wait(client, pacing.after_failure()).await?;
    }
}

/// Returns `None` if the client is closed.
async fn wait(client: &Client, pause: Duration) -> Option<()> {
    let pause = sleep(jittered(client.env(), pause));
    client.shutdown().run_until_cancelled(pause).await
}

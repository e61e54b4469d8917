use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use postrider_core::{Error, Escaped};
use tokio::time::{sleep, timeout};

use crate::{
    Client, Connection,
    backoff::{Backoff, jittered},
    majority::leave_minority,
    recovery::{FIRST_PAUSE, STABLE_AFTER, restore},
    replaceable::{lease, lease_names::LeaseNames},
};

/// The number of consecutive unstable connections after which the next one is delayed.
const MAX_UNSTABLE: u32 = 5;

/// Publishing waits for restored queues, so that the first messages are not published to missing ones.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Replaces lost connections until the client is closed.
pub(crate) async fn supervise(client: &Arc<Client>, mut connection: Arc<dyn Connection>) {
    let (mut unstable, mut leases) = (0, LeaseNames::default());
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
        let is_stable = client.env().now() - opened >= STABLE_AFTER;
        unstable = if is_stable { 0 } else { unstable + 1 };
        let epoch = connection.status().epoch() + 1;
        let Some(next) = reconnect(client, epoch, unstable).await else { return };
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
async fn reconnect(client: &Client, epoch: u64, unstable: u32) -> Option<Arc<dyn Connection>> {
    let backoff = Backoff::new(FIRST_PAUSE, client.options().max_reconnect_pause);
    let mut pauses = unstable.saturating_sub(MAX_UNSTABLE);
    if unstable >= MAX_UNSTABLE {
        wait(client, backoff.after(pauses)).await?;
    }
    loop {
        let pause = backoff.after(pauses);
        match client.connector().connect(epoch).await {
            Ok(connection) => {
                let changed = client.history().connected(connection.status().node());
                if let Some(event) = changed {
                    client.events().send(event);
                }
                return Some(connection);
            }
            Err(error) => report_failure(client, &error, pause),
        }
        wait(client, pause).await?;
        pauses = pauses.saturating_add(1);
    }
}

fn report_failure(client: &Client, error: &Error, pause: Duration) {
    let (url, limit) = (client.url(), client.options().refusal_timeout);
    tracing::warn!(error = %Escaped(error), ?pause, url, "cannot reconnect; retrying");
    let refused = client.history().failed(error, client.env().now(), limit);
    if let Some(event) = refused {
        tracing::error!(
            error = %Escaped(error), refused_for = ?limit, url,
            "connections are refused; check the credentials and the permissions"
        );
        client.events().send(event);
    }
}

/// Returns `None` if the client is closed.
async fn wait(client: &Client, pause: Duration) -> Option<()> {
    let pause = sleep(jittered(client.env(), pause));
    client.shutdown().run_until_cancelled(pause).await
}

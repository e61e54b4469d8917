//! The task that runs the sessions of a transport, one after the other.

use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{
    Error, ErrorKind, Escaped, TransportEvent,
    connection::{Pacing, jittered},
    sync::lock,
};
use postrider_postgres::Hosts;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    client::{Client, Link, Status},
    outbox::Outbox,
    recovery,
    session::{Lane, Session},
    upkeep, vacuum,
};

/// For an attempt to reconnect, including the migrations.
const MAX_ATTEMPT: Duration = Duration::from_secs(60);

/// For the last settlements, and the end of the session.
const MAX_FAREWELL: Duration = Duration::from_millis(2_500);

/// Shared by a transport, its publishers and its consumers. Dropping the last one closes the connections.
pub(crate) struct Handle {
    pub(crate) client: Arc<Client>,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handle").field(&self.client.url).finish()
    }
}

impl Handle {
    pub(crate) fn spawn(client: Client, hosts: Hosts, link: Link) -> Arc<Self> {
        let (client, stop) = (Arc::new(client), CancellationToken::new());
        tokio::spawn(supervise(client.clone(), hosts, link, stop.clone()));
        Arc::new(Self { client, _stop_on_drop: stop.clone().drop_guard(), stop })
    }

    /// Ends the session, and waits for that.
    pub(crate) async fn stop(&self) {
        self.stop.cancel();
        let mut status = self.client.status.subscribe();
        let closed = status.wait_for(|status| matches!(status, Status::Closed));
        // The runtime of the task may be gone.
        let _closed = timeout(MAX_FAREWELL + Duration::from_millis(50), closed).await.is_ok();
    }
}

/// Starts the background work of a session, which ends with it.
pub(crate) fn activate(session: Session) -> Link {
    let link = Link { session: Arc::new(session), outbox: Arc::new(Outbox::new()) };
    let Link { session, outbox } = link.clone();
    tokio::spawn(async move { outbox.run(&session).await });
    let session = link.session.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = upkeep::run(&session) => {}
            () = vacuum::run(&session) => {}
        }
    });
    link
}

async fn supervise(client: Arc<Client>, hosts: Hosts, mut link: Link, stop: CancellationToken) {
    stop.run_until_cancelled(stay_connected(&client, &hosts, &mut link)).await;
    client.begin_closing();
    let session = &link.session;
    let farewell = async {
        client.flush().await;
        upkeep::announce(session).await;
        // This commit waits for the disk, and so for all acknowledgements before it.
        let sql = "select postrider_broker.end_session($1, false)";
        session.query(Lane::Consuming, sql, &[&session.id]).await
    };
    if !session.is_lost() && !matches!(timeout(MAX_FAREWELL, farewell).await, Ok(Ok(_))) {
        tracing::warn!("closed without an answer of PostgreSQL; messages may be delivered again");
    }
    session.lose("the transport was closed");
    client.status.send_replace(Status::Closed);
}

async fn stay_connected(client: &Arc<Client>, hosts: &Hosts, link: &mut Link) {
    let env = &client.options.env;
    let (mut pacing, mut opened) = (Pacing::new(client.options.max_reconnect_pause), env.now());
    for epoch in 2.. {
        tokio::select! {
            biased;
            () = link.session.lost() => {}
            () = recovery::keep_restoring(client, &link.session) => {}
        }
        let cause = link.session.cause().to_owned();
        client.status.send_replace(Status::Down);
        tracing::warn!(cause = %Escaped(&cause), "connection lost; reconnecting");
        client.events.send(TransportEvent::Lost { cause });
        while link.session.is_lost() {
            if let Some(pause) = pacing.after_loss(env.now() - opened) {
                sleep(jittered(env, pause)).await;
            }
            *link = activate(reconnect(client, hosts, &link.session, &mut pacing).await);
            opened = env.now();
            recovery::restore(client, &link.session, |_| true).await;
        }
        let changed = lock(&client.history).connected(Some(link.node()));
        client.status.send_replace(Status::Up(link.clone()));
        tracing::info!(node = %Escaped(link.node()), "connection restored");
        if let Some(event) = changed {
            client.events.send(event);
        }
        client.events.send(TransportEvent::Restored { epoch });
    }
}

async fn reconnect(
    client: &Client,
    hosts: &Hosts,
    previous: &Session,
    pacing: &mut Pacing,
) -> Session {
    let (options, env) = (&client.options, &client.options.env);
    loop {
        let attempt = Session::open(hosts, &previous.schema, options, Some(previous.id));
        let error = match timeout(MAX_ATTEMPT, attempt).await {
            Ok(Ok(session)) => return session,
            Ok(Err(error)) => error,
            Err(_) => Error::new(ErrorKind::Unavailable, "connect", "PostgreSQL does not respond"),
        };
        if let Some(event) = lock(&client.history).failed(&error, env.now()) {
            client.events.send(event);
        }
        sleep(jittered(env, pacing.after_failure())).await;
    }
}

//! Moves a session to a new connection before its server restarts, or after its credentials were renewed.
//!
//! JetStream ties no delivery to a connection, so handlers notice nothing. If the old connection ends first, the next
//! session inherits the deliveries; see `subscription/legacy.rs`.

use std::{sync::Arc, time::Duration};

use async_nats::ServerAddr;
use bytes::Bytes;
use postrider_core::{Result, sync::lock};
use tokio::time::{sleep, timeout};

use crate::{
    client::Client,
    link::{Answer, Link, Notice, Socket, unavailable},
    names::LEASES,
    reports::{Obstacle, ObstacleKind},
    session::Session,
};

const INTERVAL: Duration = Duration::from_millis(500);

/// For subscriptions and messages to reach the other servers.
const SPREAD: Duration = Duration::from_millis(100);

const PATIENCE: Duration = Duration::from_secs(2);

pub(crate) async fn watch(client: Arc<Client>, session: Arc<Session>) -> Result<()> {
    let (link, reports) = (&session.link, &session.reports);
    let is_outdated = |it: &Obstacle| it.kind == ObstacleKind::Handover;
    reports.withdraw_obstacles(is_outdated);
    loop {
        sleep(INTERVAL).await;
        let main = link.main();
        if main.loss.notice() == Some(Notice::Restart) {
            link.loss.set_notice(Some(Notice::Restart));
            // It has stopped JetStream before its notice.
            if !link.is_cluster {
                return Err(unavailable("the server is in lame-duck mode"));
            }
        } else if !link.url.credentials().is_ok_and(|it| it != main.credentials) {
            let now = link.clock.after(Duration::ZERO);
            if let Some(end) = main.credentials.as_ref().and_then(|it| it.near_end(now)) {
                let cause = format!("the credentials expire at {end}; renew the file of `creds`");
                reports.add_obstacle(ObstacleKind::Handover.because(cause));
            }
            continue;
        }
        match connect_any(link, &main).await {
            Ok(next) => {
                hand_over(&session, &main, &next).await?;
                reports.withdraw_obstacles(is_outdated);
                tracing::info!(url = client.url, node = next.node, "connection replaced");
                lock(&client.history)
                    .connected(Some(&next.node))
                    .into_iter()
                    .for_each(|it| reports.events.send(it));
                next.echo().await?;
                sleep(INTERVAL).await;
                link.end_switch();
            }
            Err(error) => {
                let cause =
                    format!("cannot replace the connection before it ends: {}", error.message());
                reports.suspect_obstacle(ObstacleKind::Handover.because(cause), 5 * PATIENCE);
            }
        }
    }
}

/// Tries the address of `old` last. A load balancer can lead it to another server.
async fn connect_any(link: &Link, old: &Socket) -> Result<Arc<Socket>> {
    let mut others = link.url.with_announced(&old.info());
    others.retain(|it| *it != old.server);
    others.sort_by_cached_key(|_| link.env.random());
    for server in others.iter().filter(|_| old.loss.notice().is_some()) {
        if let Ok(socket) = connect(link, server).await {
            return Ok(socket);
        }
    }
    connect(link, &old.server).await
}

async fn connect(link: &Link, server: &ServerAddr) -> Result<Arc<Socket>> {
    let socket = Socket::connect(&link.url, server, &link.denials).await?;
    let lookup = link.url.api_subject(&format!("STREAM.INFO.{}", link.names.stream(LEASES)));
    let answer = socket.request(lookup.into(), Bytes::new(), PATIENCE).await;
    let answer = answer.ok().and_then(|it| Answer::parse(&it.payload));
    answer
        .ok_or_else(|| unavailable(format!("{} does not reach JetStream", socket.node)))?
        .value()?;
    Ok(socket)
}

async fn hand_over(session: &Session, old: &Socket, next: &Arc<Socket>) -> Result<()> {
    let (link, outbox) = (&session.link, &session.router.outbox);
    link.prepare(next)?;
    next.echo().await?;
    // A message on the new connection could overtake one on the old.
    let _paused = outbox.gate.lock().await;
    let confirming = async {
        while outbox.awaits_answers() {
            sleep(SPREAD / 10).await;
        }
    };
    let _unanswered = timeout(PATIENCE, confirming).await;
    sleep(SPREAD + link.round_trip).await;
    old.echo().await?;
    link.switch();
    Ok(())
}

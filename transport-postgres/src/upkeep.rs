//! The background work on the control connection of a session.

use std::time::Duration;

use futures_util::future::select_all;
use postrider_core::Escaped;
use postrider_postgres::Failure;
use tokio::time::{sleep, sleep_until};

use crate::{
    copies::{self, Scope},
    session::{Lane, Session, explain},
};

/// For messages that came without a notification, as from the function `publish`.
const POLL: Duration = Duration::from_millis(250);
const POLL_BEHIND_POOLER: Duration = Duration::from_millis(100);

const CLEAN_UP: Duration = Duration::from_millis(250);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Each notification costs every listening connection of the server some time.
const BETWEEN_ANNOUNCEMENTS: Duration = Duration::from_millis(1);

/// Returns when the session is lost.
pub(crate) async fn run(session: &Session) {
    let announcing = async {
        loop {
            session.signals.published.notified().await;
            announce(session).await;
            sleep(BETWEEN_ANNOUNCEMENTS).await;
        }
    };
    let lanes = [Lane::Control, Lane::Publishing, Lane::Consuming, Lane::Administration];
    tokio::select! {
        () = session.lost() => {}
        _ = select_all(lanes.map(|lane| Box::pin(listen(session, lane)))) => {
            session.lose("PostgreSQL has closed the connection");
        }
        () = watch_lease(session) => {}
        () = renew(session) => {}
        () = poll(session) => {}
        () = clean_up(session) => {}
        () = announcing => {}
    }
}

/// Returns when the connection has ended.
async fn listen(session: &Session, lane: Lane) {
    while let Some(notification) = session.connection(lane).notification().await {
        if let Ok(news) = notification.payload().parse() {
            session.signals.raise(news);
        }
    }
}

async fn watch_lease(session: &Session) {
    while !session.is_lost() {
        sleep_until(session.valid_until()).await;
    }
}

async fn renew(session: &Session) {
    loop {
        sleep(session.lease / 8).await;
        if let Err(failure) = session.renew().await {
            warn(&failure, "renew the lease");
        }
    }
}

async fn poll(session: &Session) {
    loop {
        sleep(if session.is_pooled() { POLL_BEHIND_POOLER } else { POLL }).await;
        let queues = session.signals.watched();
        if queues.is_empty() {
            continue;
        }
        match session.query(Lane::Control, "select postrider_broker.poll($1)", &[&queues]).await {
            Ok(rows) => {
                for news in rows[0].get::<_, Vec<i64>>(0) {
                    session.signals.raise(news);
                }
            }
            Err(failure) => {
                warn(&failure, "poll");
                sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }
}

async fn clean_up(session: &Session) {
    let mut pause = CLEAN_UP;
    loop {
        sleep(pause).await;
        let cleaned = async {
            copies::spare_original(session, Scope::Ended).await?;
            session
                .query(Lane::Control, "select postrider_broker.clean_up($1)", &[&session.id])
                .await
        };
        pause = match cleaned.await {
            Ok(rows) if rows[0].get(0) => Duration::ZERO,
            Ok(_) => CLEAN_UP,
            Err(failure) => {
                warn(&failure, "clean up");
                PAUSE_AFTER_FAILURE
            }
        };
    }
}

/// Tells other sessions of new messages. If it fails, they find them by polling.
pub(crate) async fn announce(session: &Session) {
    let (sql, queues) =
        ("select postrider_broker.announce($1, $2)", session.signals.take_unannounced());
    if !queues.is_empty()
        && let Err(failure) = session.query(Lane::Control, sql, &[&session.id, &queues]).await
    {
        warn(&failure, "notify");
    }
}

/// A lost session is reported once, elsewhere.
fn warn(failure: &Failure, operation: &'static str) {
    if !matches!(failure, Failure::Lost(_)) {
        let error = explain(failure, operation);
        tracing::warn!(error = %Escaped(&error), "background work of the broker failed; retrying");
    }
}

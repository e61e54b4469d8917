//! The background work on the control connection of a session.

use std::time::Duration;

use futures_util::future::select_all;
use postrider_core::Escaped;
use postrider_postgres::{Failure, PING_INTERVAL};
use tokio::time::{sleep, sleep_until};
use tokio_postgres::error::SqlState;

use crate::{
    copies::{self, Scope},
    session::{Lane, Session, explain},
};

/// For messages that came without a notification, as from the function `publish`.
const POLL: Duration = Duration::from_millis(250);
const POLL_BEHIND_POOLER: Duration = Duration::from_millis(100);

/// Only one poll in so many looks at each queue, to find those that were deleted without a notification.
const THOROUGH_POLL: u32 = 120;
const THOROUGH_POLL_BEHIND_POOLER: u32 = 5;

/// The oldest session cleans up often. The others do it in case that one is frozen or gone.
const CLEAN_UP: Duration = Duration::from_millis(250);
const SPARE_CLEAN_UP: Duration = Duration::from_millis(1_500);

const LOOK_FOR_LOCKERS: Duration = Duration::from_secs(1);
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
    tokio::select! {
        () = session.lost() => {}
        _ = select_all(Lane::ALL.map(|lane| Box::pin(listen(session, lane)))) => {
            session.lose("PostgreSQL has closed the connection");
        }
        () = watch_lease(session) => {}
        () = renew(session) => {}
        () = ping(session) => {}
        () = name_lockers(session) => {}
        () = poll(session) => {}
        () = clean_up(session) => {}
        () = announcing => {}
    }
}

/// Returns when the connection has ended.
async fn listen(session: &Session, lane: Lane) {
    while let Some(notification) = session.connection(lane).notification().await {
        session.signals.receive(notification.payload());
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

async fn ping(session: &Session) {
    loop {
        sleep(PING_INTERVAL.min(session.lease / 4)).await;
        for lane in Lane::ALL {
            session.connection(lane).ping();
        }
    }
}

async fn name_lockers(session: &Session) {
    loop {
        sleep(LOOK_FOR_LOCKERS).await;
        let is_lasting = session.obstruction.is_lasting(session.env.now());
        session.obstruction.set_cause(if is_lasting { session.lockers().await } else { None });
    }
}

async fn poll(session: &Session) {
    let (pause, thorough) = if session.is_pooled() {
        (POLL_BEHIND_POOLER, THOROUGH_POLL_BEHIND_POOLER)
    } else {
        (POLL, THOROUGH_POLL)
    };
    for round in (1..=thorough).cycle() {
        sleep(pause).await;
        let queues = session.signals.watched();
        if queues.is_empty() {
            continue;
        }
        let polled = if session.is_lean() && round < thorough {
            let sql = "select postrider_broker.poll_messages($1, $2)";
            session.query(Lane::Control, sql, &[&session.id, &queues]).await
        } else {
            session.query(Lane::Control, "select postrider_broker.poll($1)", &[&queues]).await
        };
        match polled {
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
    let sql = "select postrider_broker.clean_up($1), (array_agg(id order by started))[1] is not distinct from $1,
        coalesce(min(lease_ends) < postrider_broker.clock(), false) from postrider_broker.sessions";
    let mut pause = CLEAN_UP;
    loop {
        sleep(pause).await;
        let cleaned = async {
            copies::spare_original(session, Scope::Ended).await?;
            session.query(Lane::Control, sql, &[&session.id]).await
        };
        pause = match cleaned.await {
            Ok(rows) if rows[0].get(0) => Duration::ZERO,
            // A session stays beyond its lease while its rows are locked.
            Ok(rows) if rows[0].get(2) => {
                session.obstruction.note(session.env.now());
                CLEAN_UP
            }
            Ok(rows) if rows[0].get(1) => CLEAN_UP,
            Ok(_) => SPARE_CLEAN_UP,
            Err(failure) => {
                warn(&failure, "clean up");
                PAUSE_AFTER_FAILURE
            }
        };
    }
}

/// Tells other sessions of new messages. If it fails, they find them by polling.
pub(crate) async fn announce(session: &Session) {
    let (sql, news) =
        ("select postrider_broker.announce($1, $2)", session.signals.take_unannounced());
    for (except_session, queues) in [(session.id, news.to_others), (0, news.to_all)] {
        let queues = Vec::from_iter(queues);
        if !queues.is_empty()
            && let Err(failure) =
                session.query(Lane::Control, sql, &[&except_session, &queues]).await
        {
            warn(&failure, "notify");
        }
    }
}

/// A lost session and a lock are reported once, elsewhere.
fn warn(failure: &Failure, operation: &'static str) {
    if !matches!(failure, Failure::Lost(_)) && !failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE)
    {
        let error = explain(failure, operation);
        tracing::warn!(error = %Escaped(&error), "background work of the broker failed; retrying");
    }
}

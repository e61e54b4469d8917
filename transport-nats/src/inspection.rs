//! Compares the streams with what the transport expects, because an operator can change them at any time.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use postrider_core::{Result, sync::lock};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::{
    lease::MARGIN,
    link::{count, unavailable},
    reports::ObstacleKind,
    revival::{ELECTION, restore_replicas},
    session::Session,
    streams::{
        self, CLIENTS, DELAYED, SHARED, StreamInfo, TOPOLOGY, drops_at_limit, drops_head,
        large_limit, missing_setting, queue_config, shared_config,
    },
    view::KnownQueue,
};

const INTERVAL: Duration = Duration::from_secs(10);

/// The descriptions of all streams would be most of the traffic of an idle client.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// A client is idle unless it has published so many messages since the last inspection, or has just started.
const BUSY_MESSAGES: u64 = 20;
const START_TIME: Duration = Duration::from_secs(30);

/// Longer than the restart of a server.
const MAX_OFFLINE: Duration = Duration::from_secs(300);

const UNLISTED: &str =
    "has lost its bindings; restart its service, or delete the stream if that is retired";

/// A large limit is set when this part of it is used.
const USED_PART: u64 = 16;

pub(crate) async fn watch(session: Arc<Session>) -> Result<()> {
    let (env, router) = (&session.link.env, &session.router);
    let (started, mut last, mut sent) = (env.now(), env.now(), 0);
    loop {
        let was_incomplete = session.catalog.is_incomplete.load(Relaxed);
        sleep(if was_incomplete { INTERVAL / 10 } else { INTERVAL }).await;
        let is_due = router.has_delayed.swap(false, Relaxed)
            || router.outbox.sent() >= sent + BUSY_MESSAGES
            || !(started + START_TIME..last + IDLE_INTERVAL).contains(&env.now());
        if !(is_due || was_incomplete || session.reports.has_trouble()) {
            continue;
        }
        (last, sent) = (env.now(), router.outbox.sent());
        let mut weak = Vec::new();
        let is_complete = inspect(&session, &mut weak).await?;
        // The bindings of a queue follow its record.
        if was_incomplete && is_complete {
            sleep(MARGIN).await;
        }
        session.catalog.is_incomplete.store(!is_complete, Relaxed);
        if session.link.is_cluster && session.is_oldest() {
            let _next_time = timeout(INTERVAL, restore_replicas(&session.link)).await;
        }
        if is_complete && session.is_oldest() {
            let queues: Vec<_> = session.catalog.view().queues.values().cloned().collect();
            for known in queues.iter().filter(|it| !it.queue.exclusive) {
                inspect_queue(&session, known, &mut weak).await;
            }
            report_replicas(&session, &weak);
        }
    }
}

/// Reports a setting that an operator has changed. Adds a stream with too few replicas to `weak`.
fn check_stream(
    session: &Session,
    stream: &str,
    info: &StreamInfo,
    wanted: &Value,
    weak: &mut Vec<String>,
) {
    if let Some(setting) = missing_setting(&info.0["config"], wanted) {
        session.reports.add_obstacle(format!("the stream {stream} needs {setting}"));
    }
    // A single leaf node has its own name as that of a cluster.
    let cluster = &info.0["cluster"];
    if info.replicas() < wanted_replicas(session)
        && cluster["name"].is_string()
        && cluster["name"] != cluster["leader"]
    {
        weak.push(stream.to_owned());
    }
    for server in
        info.followers().filter(|it| it["offline"] == true).filter_map(|it| it["name"].as_str())
    {
        session.reports.suspect_obstacle(
            format!("streams lack their replica on the server {server}; start or replace it"),
            MAX_OFFLINE,
        );
    }
}

fn wanted_replicas(session: &Session) -> u64 {
    session.link.url.replicas.unwrap_or(3)
}

/// In one report, because after the growth of a single server they all have too few.
fn report_replicas(session: &Session, weak: &[String]) {
    let Some(first) = weak.iter().min() else { return };
    let streams = match weak.len() {
        1 => format!("the stream {first} has"),
        all => format!("{all} streams, such as {first}, have"),
    };
    let wanted = wanted_replicas(session);
    session.reports.add_obstacle(format!(
        "{streams} fewer than {wanted} replicas; use `nats stream edit --replicas {wanted}`, or set `replicas` in the URL"
    ));
}

async fn inspect_queue(
    session: &Session,
    KnownQueue { queue, stream, .. }: &KnownQueue,
    weak: &mut Vec<String>,
) {
    // The publishers may have ended, or be plain clients.
    if queue.message_ttl.is_some() {
        session.router.expires_in(&queue.name, Duration::ZERO);
    }
    // Its consumers report a stream that does not answer.
    let Ok(Ok(Some(info))) = timeout(MARGIN, streams::find(&session.link, stream)).await else {
        return;
    };
    check_stream(session, stream, &info, &queue_config(&session.link.names, queue), weak);
    let has = |limit: &str| count(&info.0["config"][limit]) > 0;
    if has("max_age")
        || has("max_msgs_per_subject")
        || (drops_at_limit(&info.0["config"]) && !drops_head(queue))
    {
        session.reports.add_obstacle(format!(
            "the stream {stream} can drop unhandled messages; limit it only by max_msgs or max_bytes, with `discard: new`"
        ));
    }
}

/// Returns whether the catalog is complete. Fails if a shared stream was replaced: the next session creates and reads it again.
pub(crate) async fn inspect(session: &Session, weak: &mut Vec<String>) -> Result<bool> {
    for purpose in SHARED {
        let (stream, has_shrunk) =
            (session.link.names.stream(purpose), session.catalog.checkpoint(purpose));
        let found = streams::find(&session.link, &stream)
            .await?
            // Without a consumer, a stream loses its ID with its metadata.
            .filter(|it| {
                it.id() == session.streams[purpose] || !(it.is_own() || it.is_work_queue())
            });
        let is_current = |info: &StreamInfo| !session.link.is_cluster || info.has_leader();
        let Some(info) = found.filter(|it| {
            !(matches!(purpose, TOPOLOGY | CLIENTS) && is_current(it) && has_shrunk(it))
        }) else {
            return Err(unavailable(format!(
                "the stream {stream} was deleted, purged or restored"
            )));
        };
        check_stream(session, &stream, &info, &shared_config(&session.link.names, purpose), weak);
        let leaderless = format!("the stream {stream} has no leader; start all its servers");
        if is_current(&info) {
            session.reports.withdraw_obstacles(|obstacle| obstacle.cause == leaderless);
        } else {
            session.reports.suspect_obstacle(leaderless, ELECTION);
        }
        if purpose == DELAYED {
            let config = &info.0["config"];
            let is_limited = drops_at_limit(config)
                || count(&config["max_age"]) + count(&config["max_msgs_per_subject"]) > 0;
            session.router.has_schedules.store(config["allow_msg_schedules"] == true, Relaxed);
            session.router.are_delays_limited.store(is_limited, Relaxed);
            if is_limited {
                session.reports.add_obstacle(format!("the stream {stream} has a limit, at which it would drop delayed messages; remove it"));
            }
        }
    }
    if session.link.clock.spread() > MARGIN {
        session
            .reports
            .add_obstacle("the clocks of the servers differ by more than a second".to_owned());
    }
    let unlisted = unlisted_stream(session).await?.map(|it| format!("the stream {it} {UNLISTED}"));
    // The advice must not outlast its cause, because the stream is then in use again.
    session.reports.withdraw_obstacles(|obstacle| {
        obstacle.kind == ObstacleKind::UnlistedStream && Some(&obstacle.cause) != unlisted.as_ref()
    });
    let Some(cause) = unlisted else { return Ok(!session.catalog.lacks_bindings.load(Relaxed)) };
    session.reports.add_obstacle(ObstacleKind::UnlistedStream.because(cause));
    Ok(false)
}

/// Reports each queue that has missed an event because only its stream was deleted, until it is restored or removed.
///
/// The publisher gets no error if another queue has stored the event, or if the event needs no subscriber.
pub(crate) async fn watch_missed_events(session: Arc<Session>) -> Result<()> {
    let mut missed = HashMap::new();
    loop {
        sleep(INTERVAL / 10).await;
        missed.extend(session.router.outbox.take_missed());
        for (stream, known) in std::mem::take(&mut missed) {
            let found = timeout(MARGIN, streams::find(&session.link, &stream)).await;
            // A transport changes the catalog before it deletes a stream.
            session.catalog.refresh().await?;
            let is_bound = session.catalog.view().has_queue(&known.queue.name, &known.record.id);
            let cause = format!(
                "the stream {stream} was deleted, so its queue misses events; restart its service, or use `postrider topology remove` if that is retired"
            );
            if is_bound && !matches!(found, Ok(Ok(Some(_)))) {
                session.reports.add_obstacle(cause);
                missed.insert(stream, known);
            } else {
                session.reports.withdraw_obstacles(|obstacle| obstacle.cause == cause);
            }
        }
    }
}

/// Returns the stream of a queue that the catalog lacks, as after a purge or restore.
async fn unlisted_stream(session: &Session) -> Result<Option<String>> {
    let (link, mut offset) = (&session.link, 0);
    loop {
        let query = json!({ "subject": link.names.subject("queue.>"), "offset": offset });
        let page = link.api("STREAM.NAMES".to_owned(), query).await?.value()?;
        session.catalog.refresh().await?;
        let listed: HashSet<_> =
            session.catalog.view().queues.values().map(|it| it.stream.clone()).collect();
        let names: Vec<_> =
            page["streams"].as_array().into_iter().flatten().filter_map(|it| it.as_str()).collect();
        for &name in &names {
            if !listed.contains(name)
                && let Ok(Some(info)) = streams::find(link, name).await
                // A declaration creates the stream, its record, and then its consumer.
                && count(&info.0["state"]["consumer_count"]) > 0
                && streams::id_of_consumer(link, name).await?.is_some()
            {
                // The queue may just have been declared, or deleted.
                session.catalog.refresh().await?;
                let is_listed = session.catalog.view().queues.values().any(|it| it.stream == name);
                if !is_listed
                    && streams::find(link, name).await?.is_some_and(|it| it.id() == info.id())
                {
                    return Ok(Some(name.to_owned()));
                }
            }
        }
        offset += names.len() as u64;
        if names.is_empty() || offset >= count(&page["total"]) {
            return Ok(None);
        }
    }
}

pub(crate) async fn set_large_limits(session: &Session) {
    let grown = std::mem::take(&mut *lock(&session.router.grown));
    for queue in grown {
        if let Err(error) = set_large_limit(session, &queue).await {
            session.reports.add_obstacle(format!(
                "the queue '{queue}' grows without its limit: {}",
                error.message()
            ));
        }
    }
}

async fn set_large_limit(session: &Session, queue: &str) -> Result<()> {
    let Some(known) = session.catalog.view().queue(queue) else { return Ok(()) };
    let Some((limit, mut info)) =
        large_limit(&known.queue).zip(streams::find(&session.link, &known.stream).await?)
    else {
        return Ok(());
    };
    if !info.is_managed(&session.link) {
        return Ok(());
    }
    let (used, mut config) = (count(&info.0["state"]["bytes"]), info.0["config"].take());
    if used >= limit / USED_PART && count(&config["max_bytes"]) == 0 {
        // The server would delete what exceeds a new limit.
        config["max_bytes"] = json!(limit.max(2 * used));
        session.link.api(format!("STREAM.UPDATE.{}", known.stream), config).await?.value()?;
    }
    Ok(())
}

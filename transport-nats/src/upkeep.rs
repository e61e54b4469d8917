//! What other brokers do by themselves, and each client does here: timeouts, expiry, and cleaning up after dead clients.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use postrider_core::Result;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    bridge,
    counts::answer_pings,
    expiry::expire_due,
    inspection,
    lease::{Standing, ping_subject},
    overdue,
    record::QueueRecord,
    relay,
    removal::{clear_owner, delete_queue},
    reports::RETRY_PAUSE,
    session::Session,
    storage_limit,
    streams::{self, DELAYED, EXCHANGE},
};

const TICK: Duration = Duration::from_millis(200);

const SECOND: Duration = Duration::from_secs(1);

/// In a cluster, a message counts as lost if a request that was sent this much later has its answer.
const MAX_OVERTAKING: Duration = Duration::from_secs(4);

pub(crate) async fn start(session: &Arc<Session>) -> Result<()> {
    let pings =
        session.link.subscribe(ping_subject(&session.link, &session.link.id).to_string()).await?;
    session.spawn(|it| async move {
        answer_pings(&it, pings).await;
        Ok(())
    });
    // Before the first count of consumers, for a command that is the only client.
    let _later = timeout(2 * SECOND, clear_dead_clients(session)).await;
    session
        .catalog
        .is_incomplete
        .store(!inspection::inspect(session, &mut Vec::new()).await?, Relaxed);
    tokio::try_join!(relay::start(session, DELAYED), relay::start(session, EXCHANGE))?;
    session.spawn(|it| async move {
        storage_limit::check(&it.link).await;
        Ok(())
    });
    session.spawn(watch_outbox);
    session.spawn(inspection::watch);
    session.spawn(inspection::watch_missed_events);
    session.spawn(overdue::watch);
    session.spawn(bridge::watch);
    session.spawn(delete_unused_queues);
    session.spawn(|it| async move {
        loop {
            sleep(SECOND).await;
            clear_dead_clients(&it).await?;
            if let Some(why) = it.lease.refusal() {
                it.reports.add_obstacle(format!("the storage is full: {why}"));
            }
        }
    });
    session.spawn(|it| async move {
        loop {
            sleep(TICK).await;
            expire_due(&it).await;
            inspection::set_large_limits(&it).await;
        }
    });
    Ok(())
}

async fn watch_outbox(session: Arc<Session>) -> Result<()> {
    let (link, outbox) = (&session.link, &session.router.outbox);
    let mut denials = link.denials.subscribe();
    loop {
        if let Ok(Ok(subject)) = timeout(TICK, denials.recv()).await {
            outbox.deny(&subject);
        }
        let (now, answered) = (link.caught_up(), session.lease.renewed().min(link.caught_up()));
        let is_overtaken = |sent| link.is_cluster && answered > sent + MAX_OVERTAKING;
        outbox.repeat(is_overtaken);
        outbox.expire(|sent, queue| {
            is_overtaken(sent)
                || (now > sent + SECOND
                    && queue.is_some_and(|it| {
                        !session.catalog.view().has_queue(&it.queue.name, &it.record.id)
                    }))
        });
    }
}

/// Each client watches those that follow it in the order of IDs, up to the first live one.
async fn clear_dead_clients(session: &Session) -> Result<()> {
    let own = &*session.link.id;
    let others: Vec<_> = {
        let view = session.catalog.view();
        let owners = view.records.values().filter_map(|it| it.1.owner()).filter(|it| *it != own);
        owners
            .map(|it| (it < own, it))
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(|it| it.1.to_owned())
            .collect()
    };
    for owner in others {
        match session.lease.examine(&session.link, &owner).await? {
            Standing::Alive => break,
            Standing::Late => {}
            Standing::Ended => clear_owner(session, &owner).await?,
        }
    }
    Ok(())
}

/// Returns the durable queues that end if they stay as they are, each with its time.
fn unused_queues(session: &Session) -> Vec<(QueueRecord, Duration)> {
    let view = session.catalog.view();
    let unused = view.queues.values().filter(|it| !it.queue.exclusive).filter_map(|known| {
        let time = match &known.record {
            QueueRecord { remover: Some(_), .. } => 2 * SECOND,
            // Its consumer may be reconnecting.
            QueueRecord { was_consumed: true, .. } => SECOND,
            _ => known.queue.expires?,
        };
        view.consumers(&known.record.id).next().is_none().then(|| (known.record.clone(), time))
    });
    unused.collect()
}

async fn delete_unused_queues(session: Arc<Session>) -> Result<()> {
    let mut since = HashMap::<(String, u32), Instant>::new();
    let mut of_operator = HashSet::new();
    loop {
        sleep(TICK).await;
        let (now, earlier) = (session.link.env.now(), std::mem::take(&mut since));
        for (queue, time) in unused_queues(&session) {
            let key = (queue.id.clone(), queue.declaration);
            let start = earlier.get(&key).copied().unwrap_or(now);
            if now < start + time || of_operator.contains(&queue.id) {
                since.insert(key, start);
                continue;
            }
            let found = streams::find(
                &session.link,
                &session.link.names.queue_stream(&queue.arguments.name),
            )
            .await;
            if matches!(found, Ok(Some(it)) if !it.is_managed(&session.link)) {
                of_operator.insert(queue.id);
                continue;
            }
            session.catalog.refresh().await?;
            let is_unused = session.catalog.view().consumers(&queue.id).next().is_none();
            if is_unused
                && let Err(error) = delete_queue(&session, &queue, |latest| *latest == queue).await
            {
                session.reports.add_obstacle(format!(
                    "the unused queue '{}' is not deleted: {}",
                    queue.arguments.name,
                    error.message()
                ));
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

//! Finds messages that stay in an outbox, and the work of tenants that are not running.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use tokio::time::{Instant, sleep, timeout};

use super::{INTERVAL, Reading, Sample, Sampler, TIMEOUT, pause, read};
use crate::{
    consumer::Gauge,
    outbox::OutboxStatus,
    service::{
        problems::counted,
        snapshot::{OutboxSnapshot, Problem, ProblemKind, Severity},
    },
    store::{
        Board, Counting, ItemQuery, PRESENCE_INTERVAL, Store, Tenant, Tenants,
        kinds::{OUTBOX, PROBE, TASK_MERGE, UNPUBLISHED_MESSAGE},
        stranded, with_clock_of,
    },
};

/// A message that is the oldest for this time is not being published.
const MAX_STANDSTILL: Duration = Duration::from_secs(8);

/// A relay that publishes older messages does not keep up.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The last error of a relay is the cause for so long. It retries more often.
const RELEVANT_ERROR: Duration = Duration::from_secs(60);

impl Sampler {
    /// `relay` is the part that publishes this outbox, with its loop.
    pub(in crate::service) fn outbox(
        &mut self,
        store: &Arc<dyn Store>,
        relay: Option<(String, Gauge)>,
    ) -> Sample<OutboxSnapshot> {
        let (env, tenant) =
            (with_clock_of(store, self.transport.env()), Tenant::of(&self.transport));
        let board = Board::of(store);
        self.add(|output| async move {
            let problem = |severity, message| Problem {
                part: relay.as_ref().map(|(part, _)| part.clone()),
                ..Problem::new(severity, ProblemKind::Outbox, message)
            };
            let unreadable =
                |error| problem(Severity::Degraded, format!("the outbox cannot be read: {error}"));
            let (mut oldest, mut has_messages) = (None::<(u64, Instant)>, false);
            loop {
                let start = env.now();
                let Some(status) = read(status(&board, &tenant), &output, &unreadable).await else {
                    // No relay could work meanwhile.
                    (oldest, has_messages) = (None, false);
                    sleep(INTERVAL).await;
                    continue;
                };
                let OutboxStatus { waiting, unpublished, .. } = status;
                let (now, time, had_messages) = (env.now(), env.timestamp(), has_messages);
                has_messages = waiting > 0;
                let first_seen =
                    |id| oldest.filter(|(earlier, _)| *earlier == id).unwrap_or((id, now));
                oldest = status.oldest_id.map(first_seen);
                let standstill = oldest.map_or(Duration::ZERO, |(_, since)| now - since);
                // A message that an operator has returned to the outbox is old, but has not waited.
                let created = status.oldest_at.filter(|_| had_messages);
                let age = created.map_or(Duration::ZERO, |at| since(at, time)).max(standstill);
                let stays = (standstill >= MAX_STANDSTILL || age > MAX_AGE).then(|| {
                    let messages = counted(waiting, "message waits", "messages wait");
                    let cause = cause(&status, relay.as_ref().map(|(_, gauge)| gauge), time);
                    let message = format!(
                        "{messages} in the outbox, the oldest for {} seconds{cause}",
                        age.as_secs()
                    );
                    problem(Severity::Degraded, message)
                });
                let set_aside = (unpublished > 0).then(|| {
                    let messages = counted(unpublished, "message", "messages");
                    let advice = "see `postrider messages list`";
                    let message =
                        format!("{messages} of the outbox could not be published; {advice}");
                    problem(Severity::Notice, message)
                });
                let outbox =
                    OutboxSnapshot { waiting, oldest_age_seconds: age.as_secs(), unpublished };
                let mut problems: Vec<_> = stays.into_iter().chain(set_aside).collect();
                for problem in &mut problems {
                    problem.store = first_service(board.store()).await;
                }
                output.send_replace(Reading::new(outbox, problems));
                sleep(pause(INTERVAL, waiting + unpublished, now - start)).await;
            }
        })
    }

    pub(in crate::service) fn absent_tenants(&mut self, store: &Arc<dyn Store>) -> Sample<()> {
        let (env, own) = (with_clock_of(store, self.transport.env()), Tenant::of(&self.transport));
        let tenants = Tenants::new(store).with_env(&env);
        let store = Arc::clone(store);
        self.add(|output| async move {
            let (mut first_seen, mut work) = (BTreeMap::new(), 0);
            loop {
                let start = env.now();
                let reading = async {
                    let listed = tenants.list_with(Counting::UpToMany).await?;
                    work = listed.iter().map(|it| it.messages + it.sagas + it.parked_tasks).sum();
                    stranded(&*store, listed, &own, env.timestamp()).await
                };
                // The probe reports errors of the store.
                let absent = timeout(TIMEOUT, reading).await.ok().and_then(Result::ok);
                let mut absent = absent.unwrap_or_default();
                first_seen.retain(|tenant, _| absent.iter().any(|it| it.tenant == *tenant));
                // After its start or an outage, a tenant needs some time to record its presence.
                absent.retain(|it| {
                    start - *first_seen.entry(it.tenant.clone()).or_insert(start)
                        >= PRESENCE_INTERVAL
                });
                let problems = absent.iter().map(|it| Problem::stranded(it, &own));
                output.send_replace(Reading::new((), problems));
                // A repair should show soon.
                let usual = if absent.is_empty() { PRESENCE_INTERVAL } else { INTERVAL };
                sleep(pause(usual, work, env.now() - start)).await;
            }
        })
    }
}

async fn status(board: &Board, tenant: &Tenant) -> Result<OutboxStatus> {
    for kind in [OUTBOX, TASK_MERGE, UNPUBLISHED_MESSAGE] {
        if board.may_have(kind).await {
            return OutboxStatus::read_for(board.store(), tenant).await;
        }
    }
    Ok(OutboxStatus::default())
}

/// Stores have no names, but each service leaves its own in the store that it probes.
async fn first_service(store: &Arc<dyn Store>) -> Option<String> {
    let probes = timeout(TIMEOUT, store.items(&ItemQuery::new(PROBE, 1))).await;
    Some(probes.ok()?.ok()?.pop()?.key)
}

fn since(earlier: DateTime<Utc>, now: DateTime<Utc>) -> Duration {
    (now - earlier).to_std().unwrap_or_default()
}

fn cause(status: &OutboxStatus, relay: Option<&Gauge>, now: DateTime<Utc>) -> String {
    if !status.has_relay {
        return ": no relay is running".to_owned();
    }
    let failure = relay.and_then(|relay| relay.counters.last_failure.get());
    let failure = failure.filter(|(at, _)| since(*at, now) < RELEVANT_ERROR);
    failure.map(|(_, error)| format!(": {error}")).unwrap_or_default()
}

//! Gives each event to one waiting step of each saga, and reports the events that a saga has missed.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{ErrorKind, Escaped, Result};
use uuid::Uuid;

use super::{Arrival, InboxDelivery, Job, run};
use crate::{
    saga::{
        client::LateEvent,
        format::{
            Effect, FailedAttempts, FailureRecord, SagaInfo, Seen, StepId, UNFINISHED, Wait, inbox,
            read_attempts,
        },
    },
    store::{Changes, Expected, Item, ItemChange, ItemQuery, kinds::EXPIRED_EVENT},
};

/// A saga has one mark, which the problem of another step can replace and then delete. So a missed event sets it again.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// An event is kept longer, because a wait that has begun in time is committed a little later.
const EVENT_MARGIN: Duration = Duration::from_secs(60);

/// How long an expired event stays for the sagas that existed when it arrived. It is longer than any hold.
const LATE_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

impl InboxDelivery {
    /// Looks for the event of a wait that has just begun.
    pub(super) async fn wait(&self, item: Item, wait: Wait) -> Result<Vec<Arrival>> {
        let arrival = self.event_for(wait.clone()).await?;
        let has_missed = self.report_missed_event(&wait, arrival.is_empty()).await?;
        if arrival.is_empty() {
            self.again(item, has_missed.then(|| self.client.now() + REPORT_INTERVAL)).await?;
        }
        Ok(arrival)
    }

    /// Returns an arrival for each saga that may have an event for its waits with this prefix.
    pub(super) async fn events(&self, prefix: String) -> Result<Vec<Arrival>> {
        let (mut waits, mut result) = (self.client.waits(prefix).await?, Ok(()));
        // If the first wait of a run finds no event, the later ones find none either.
        waits.dedup_by_key(|(_, wait)| wait.of.run_id);
        let jobs = waits.into_iter().map(|(_, wait)| Box::pin(self.event_for(wait)) as Job<'_>);
        let arrivals = run(jobs.collect(), &mut result).await;
        result.map(|()| arrivals)
    }

    async fn event_for(&self, wait: Wait) -> Result<Vec<Arrival>> {
        let (end, message) =
            (self.client.next_event(&wait).await?, inbox::wait_key(wait.topic, &wait.of));
        Ok(end.map(|end| Arrival::new(wait.of, end, message)).into_iter().collect())
    }

    /// Gives the next events of a topic to the waits of a saga, in order. Only its state shows which events it has had, so
    /// this is part of the change of that. Returns the messages that are due, although no event is left for them.
    /// The events of the `arrivals` need not be read again.
    pub(super) async fn assign_events(
        &self,
        saga: &mut SagaInfo,
        topic: Uuid,
        arrivals: &[Arrival],
        deletions: &mut Changes,
    ) -> Result<Vec<Item>> {
        let waits = self.client.waits(inbox::own_wait_prefix(topic, saga.run_id())).await?;
        let (mut has_more, mut unserved) = (true, Vec::new());
        for (item, wait) in waits {
            if has_more && saga.result_of(wait.of.step).is_none() {
                let wait = Wait { after: wait.after.max(saga.last_event(topic)), ..wait };
                let is_next = |it: &&Arrival| {
                    let is_unseen = |(_, event): (_, Seen)| {
                        event.position > wait.after && event.until >= wait.since
                    };
                    it.to == wait.of && it.end.seen.is_some_and(is_unseen)
                };
                let end = match arrivals.iter().find(is_next) {
                    Some(arrival) => Some(arrival.end.clone()),
                    None => self.client.next_event(&wait).await?,
                };
                if let Some(end) = end {
                    saga.add_end(wait.of.step, end);
                    deletions.items.push(inbox::deletion(item.key));
                    continue;
                }
                has_more = false;
            }
            unserved.extend(item.due.map(|_| item));
        }
        Ok(unserved)
    }

    /// Returns the earliest event that a wait of this run has missed, with its step.
    pub(crate) async fn first_missed(
        &self,
        run_id: Uuid,
        topics: &BTreeSet<Uuid>,
    ) -> Result<Option<(StepId, LateEvent)>> {
        let mut missed = Vec::new();
        for topic in topics {
            if let Some((_, wait)) =
                self.client.waits(inbox::own_wait_prefix(*topic, run_id)).await?.first()
            {
                missed.extend(
                    self.client.missed_event(wait).await?.map(|event| (wait.of.step, event)),
                );
            }
        }
        Ok(missed.into_iter().min_by_key(|(_, event)| event.arrived.published_at))
    }

    /// Lets an event wait for its end. After that, it is kept apart for the sagas that exist, so that no later one reads past it.
    pub(super) async fn keep_event(
        &self,
        item: Item,
        until: DateTime<Utc>,
    ) -> Result<Vec<Arrival>> {
        let store = &self.client.store;
        let now = self.client.now();
        if until + EVENT_MARGIN > now {
            return self.again(item, Some(until + EVENT_MARGIN)).await.map(|()| Vec::new());
        }
        let mut changes = Changes::new()
            .item(inbox::deletion(&*item.key).expect(Expected::Version(item.version)));
        if !store.items(&ItemQuery::new(UNFINISHED, 1)).await?.is_empty() {
            changes = changes
                .item(ItemChange::put(EXPIRED_EVENT, item.key, item.data).due_at(now + LATE_TIME));
        }
        match store.commit(changes).await {
            // Another service keeps it for longer.
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(Vec::new()),
            committed => committed.map(|()| Vec::new()),
        }
    }

    /// The report stays in the details of the saga. While the step waits, it is also a problem. Returns whether there is one.
    async fn report_missed_event(&self, wait: &Wait, keeps_waiting: bool) -> Result<bool> {
        let Some(missed) = self.client.missed_event(wait).await? else { return Ok(false) };
        let problem = missed.problem();
        let saga = missed.saga;
        let known = read_attempts(&*self.client.store, &saga).await?;
        if known.iter().all(|it| it.step != wait.of.step) {
            tracing::warn!(saga = %Escaped(&saga.id), step = wait.of.step, problem, "saga has missed an event");
        }
        let report = FailedAttempts::waiting(Effect::Execute(wait.of.step), &problem, wait.since);
        let lane = self.client.store.lane(UNFINISHED, &saga.id).await?;
        let mark_in = keeps_waiting.then_some(lane);
        self.client
            .store
            .commit(FailureRecord::of_wait(&saga, &report, mark_in, &self.client.env()))
            .await?;
        Ok(true)
    }
}

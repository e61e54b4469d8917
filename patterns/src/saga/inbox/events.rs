//! Gives each event to one waiting step of each saga, and reports the events that a saga has missed.

use std::time::Duration;

use postrider_core::{Escaped, Result};
use uuid::Uuid;

use super::{Arrival, InboxDelivery, Job, run};
use crate::{
    message::format_time,
    saga::format::{
        Effect, FailedAttempts, FailureRecord, SagaInfo, Seen, UNFINISHED, Wait, inbox,
        read_attempts,
    },
    store::{Changes, Item},
};

/// A saga has one mark, which the problem of another step can replace and then delete. So a missed event sets it again.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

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

    /// The report stays in the details of the saga. While the step waits, it is also a problem. Returns whether there is one.
    async fn report_missed_event(&self, wait: &Wait, keeps_waiting: bool) -> Result<bool> {
        let Some((saga, event)) = self.client.missed_event(wait).await? else { return Ok(false) };
        let problem = format!(
            "an event from {} was kept only until {}, before this step began to wait for it. Pass a longer time to \
             `saga_event`. To continue the saga, answer the step with the event, or publish that again",
            format_time(event.published_at),
            format_time(event.until)
        );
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

//! Finds the event that a step waits for.
//!
//! A wait and an event are each committed before the delivery looks for the other, so they meet whichever comes first. An event
//! that has expired before the wait began still goes to a saga that existed when it arrived.

use chrono::DateTime;
use postrider_core::Result;
use serde_json::Value;
use uuid::Uuid;

use super::SagaClient;
use crate::{
    message::format_time,
    saga::format::{
        Action, Arrived, End, InboxMessage, KeptEvent, PAGE, SagaInfo, Seen, StepId, UNFINISHED,
        Wait, decode, inbox, whole_millis,
    },
    store::{
        Item, ItemQuery, Scan, Tenant, Tenants,
        kinds::{EXPIRED_EVENT, SAGA_MAIL, SAGA_RECEIPT},
    },
};

/// The first event usually matches.
const EVENT_PAGE: usize = 4;

/// An event that has arrived after the start of a saga or its parent, and has expired before the saga began to wait.
pub(crate) struct LateEvent {
    pub(crate) saga: SagaInfo,
    pub(crate) arrived: Arrived,
    seen: (Uuid, Seen),
    /// `None` if it was deleted, so that the saga has missed it.
    data: Option<Value>,
}

impl LateEvent {
    /// Returns the result of the step, with the place and the time of this event.
    pub(crate) fn end(&self, data: Value) -> End {
        End {
            is_settled: false,
            seen: Some(self.seen),
            ..End::settled(Ok(data), self.arrived.published_at)
        }
    }

    pub(crate) fn problem(&self) -> String {
        format!(
            "an event from {} was deleted before this step began to wait for it. No later deadline of the saga passes \
             without it. Answer the step with the event, publish that again, or cancel the saga",
            format_time(self.arrived.published_at)
        )
    }
}

impl SagaClient {
    /// Returns the waits with this prefix. Those of one run are together, in the order of their steps.
    pub(crate) async fn waits(&self, prefix: String) -> Result<Vec<(Item, Wait)>> {
        let mut pages = Scan::new(ItemQuery::new(SAGA_MAIL, PAGE).with_prefix(prefix), PAGE);
        let mut waits = Vec::new();
        while let Some(page) = pages.next(&*self.store).await? {
            for item in page {
                if let InboxMessage::Wait(wait) = InboxMessage::from_item(&item)? {
                    waits.push((item, wait));
                }
            }
        }
        waits.sort_by_key(|(_, wait)| (wait.of.run_id, wait.of.step));
        Ok(waits)
    }

    /// Returns the first event that the saga has not received.
    pub(crate) async fn next_event(&self, wait: &Wait) -> Result<Option<End>> {
        let kept = self.kept_event(wait).await?;
        let position = kept.as_ref().and_then(|end| Some(end.seen?.1.position));
        let late = self.late_event(wait).await?;
        let Some(mut late) =
            late.filter(|late| position.is_none_or(|kept| late.seen.1.position < kept))
        else {
            return Ok(kept);
        };
        Ok(match late.data.take() {
            Some(data) => Some(late.end(data)),
            // An event that was published again stands for the missed one, also in a race.
            None => kept
                .map(|end| End { at: end.at.min(whole_millis(late.arrived.published_at)), ..end }),
        })
    }

    /// Returns the first event that was still kept when the step began to wait.
    async fn kept_event(&self, wait: &Wait) -> Result<Option<End>> {
        let query =
            ItemQuery::new(SAGA_MAIL, EVENT_PAGE).with_prefix(inbox::event_prefix(wait.topic));
        let mut pages = Scan::new(query.with_after(inbox::event_key(wait.topic, wait.after)), PAGE);
        while let Some(page) = pages.next(&*self.store).await? {
            for item in &page {
                if let InboxMessage::Event(KeptEvent { topic, position, until, tenant, data }) =
                    InboxMessage::from_item(item)?
                    && until >= wait.since
                    && self.has_tenant(&wait.of.saga, &tenant).await?
                {
                    let key = inbox::arrival_key(topic, position);
                    let at = match self.store.item(SAGA_RECEIPT, &key).await? {
                        Some(item) => decode::<Arrived>(&key, &item.data)?.published_at,
                        None => DateTime::from_timestamp_micros(position).unwrap_or(wait.since),
                    };
                    let seen = Some((topic, Seen { position, until }));
                    return Ok(Some(End { is_settled: false, seen, ..End::settled(Ok(data), at) }));
                }
            }
        }
        Ok(None)
    }

    /// Returns the next event of a wait if that is late and deleted.
    pub(crate) async fn missed_event(&self, wait: &Wait) -> Result<Option<LateEvent>> {
        Ok(self.late_event(wait).await?.filter(|late| late.data.is_none()))
    }

    async fn late_event(&self, wait: &Wait) -> Result<Option<LateEvent>> {
        // Usually there is none, which saves reading the saga.
        if self.expired_after(wait, wait.after).await?.is_none() {
            return Ok(None);
        }
        let topic = wait.topic;
        let saga = self.status(&wait.of.saga).await?;
        let is_judged = |saga: &SagaInfo| saga.run_id() == wait.of.run_id && saga.remembers(topic);
        let Some(saga) = saga.filter(is_judged) else { return Ok(None) };
        let begin = Box::pin(self.events_begin_after(&saga, topic)).await?;
        let after = wait.after.max(saga.last_event(topic)).max(begin);
        let Some((position, arrived)) = self.expired_after(wait, after).await? else {
            return Ok(None);
        };
        if !self.has_tenant(&saga.id, &arrived.tenant).await? {
            return Ok(None);
        }
        let mut data = None;
        // In this order, an event is found that is moved between the queries.
        for kind in [SAGA_MAIL, EXPIRED_EVENT] {
            if data.is_none()
                && let Some(item) =
                    self.store.item(kind, &inbox::event_key(topic, position)).await?
                && let InboxMessage::Event(event) = InboxMessage::from_item(&item)?
            {
                data = Some(event.data);
            }
        }
        let seen = (topic, Seen { position, until: arrived.until });
        Ok(Some(LateEvent { saga, arrived, seen, data }))
    }

    /// Returns the next event after a position with its own position, if it has expired before the wait began.
    async fn expired_after(&self, wait: &Wait, position: i64) -> Result<Option<(i64, Arrived)>> {
        let prefix = inbox::arrival_prefix(wait.topic);
        let query = ItemQuery::new(SAGA_RECEIPT, 1).with_prefix(&*prefix);
        let query = query.with_after(inbox::arrival_key(wait.topic, position));
        let Some(item) = self.store.items(&query).await?.pop() else { return Ok(None) };
        let arrived: Arrived = decode(&item.key, &item.data)?;
        let position = item.key.strip_prefix(&prefix).and_then(|position| position.parse().ok());
        Ok(position.filter(|_| arrived.until < wait.since).map(|position| (position, arrived)))
    }

    /// Returns the event that the wait of a step has missed.
    pub(super) async fn missed_by(
        &self,
        saga: &SagaInfo,
        step: StepId,
        action: &Action,
    ) -> Result<Option<LateEvent>> {
        let Action::Event { name, key } = action else { return Ok(None) };
        let key = inbox::wait_key(inbox::topic(name, key), &saga.address(step));
        let item = self.store.item(SAGA_MAIL, &key).await?;
        match item.as_ref().map(InboxMessage::from_item).transpose()? {
            Some(InboxMessage::Wait(wait)) => self.missed_event(&wait).await,
            _ => Ok(None),
        }
    }

    async fn has_tenant(&self, saga_id: &str, tenant: &Tenant) -> Result<bool> {
        if tenant.is_none() {
            return Ok(true);
        }
        let own = self.store.lane(UNFINISHED, saga_id).await?.tenant;
        Ok(own.is_none()
            || own == *tenant
            || Tenants::new(&self.store).successor(tenant).await? == Some(own))
    }
}

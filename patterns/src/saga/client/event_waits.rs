//! Keeps events for sagas, and finds those that a step waits for.
//!
//! The events of one type and key form a topic. A wait and an event are each committed before the delivery looks for the other,
//! so they meet whichever comes first.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Message, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{SagaClient, to_value};
use crate::{
    background::repeat_on_conflict,
    consumer::Context,
    message::derived_id,
    pubsub::Event,
    saga::format::{
        End, InboxMessage, KeptEvent, PAGE, Receipt, SagaInfo, Seen, UNFINISHED, Wait, decode,
        encode, first_name, inbox, storage,
    },
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, Scan, Tenant, Tenants,
        kinds::{SAGA_MAIL, SAGA_RECEIPT},
    },
};

const MAX_KEEP: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The last position of a topic is kept longer than any clock is wrong.
const POSITION_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The first event usually matches.
const EVENT_PAGE: usize = 4;

/// For so long after an event has expired, a saga that has missed it is reported.
const ARRIVAL_TIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The times of an event. They are stored apart from its inbox message.
#[derive(Serialize, Deserialize)]
pub(crate) struct Arrived {
    pub(crate) published_at: DateTime<Utc>,
    pub(crate) until: DateTime<Utc>,
    tenant: Tenant,
}

impl SagaClient {
    /// Gives an event to the sagas that [wait](crate::saga::Saga::event) for its type and key, or begin to within `keep`, at
    /// most 366 days. Call it in the handler of a durable subscription. Cancellation safe.
    ///
    /// For 7 days, a repeat with the same `message_id` does nothing. In a race, the event has the time of this call, so prefer
    /// [`offer_delivered_event`](Self::offer_delivered_event).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the event has no key or JSON cannot represent it, and the errors of the store.
    pub async fn offer_event<E: Event>(
        &self,
        event: &E,
        message_id: Option<&str>,
        keep: Duration,
    ) -> Result<()> {
        self.offer(event, message_id, keep, None).await
    }

    /// As [`offer_event`](Self::offer_event), with the context of the handler. In a race, the event has the time at which it
    /// was published. Also [name the subscription](crate::saga::Sagas::events_from).
    ///
    /// # Errors
    ///
    /// As [`offer_event`](Self::offer_event).
    pub async fn offer_delivered_event<E: Event>(
        &self,
        event: &E,
        context: &Context,
        keep: Duration,
    ) -> Result<()> {
        self.offer(event, context.message_id(), keep, Some(context)).await
    }

    async fn offer<E: Event>(
        &self,
        event: &E,
        message_id: Option<&str>,
        keep: Duration,
        context: Option<&Context>,
    ) -> Result<()> {
        let Some(key) = event.aggregate_id() else {
            let why = format!(
                "sagas find an event by its key, but '{}' has none; add `key = field` to its `#[event(…)]`",
                E::TYPE
            );
            return Err(Error::new(ErrorKind::Invalid, "offer", why));
        };
        let (topic, data) = (inbox::topic(first_name::<E>(), &key), to_value(event)?);
        let mark = message_id.map(|id| derived_id([topic.as_bytes().as_slice(), id.as_bytes()]));
        repeat_on_conflict(|| async {
            if let Some(mark) = mark
                && self.store.item(SAGA_RECEIPT, &mark.to_string()).await?.is_some()
            {
                return Ok(());
            }
            let (last, now) =
                (self.store.item(SAGA_RECEIPT, &topic.to_string()).await?, self.now());
            let after: i64 = last.as_ref().map_or(Ok(0), |item| decode(&item.key, &item.data))?;
            let (position, until) =
                (now.timestamp_micros().max(after + 1), now + keep.min(MAX_KEEP));
            let expected = last.map_or(Expected::Absent, |item| Expected::Version(item.version));
            let last = ItemChange::put(SAGA_RECEIPT, topic.to_string(), encode(&position))
                .expect(expected);
            let event = KeptEvent {
                topic,
                position,
                until,
                tenant: self.tenant.clone(),
                data: data.clone(),
            };
            let mut changes = Changes::new().item(last.due_at(until + POSITION_TIME));
            changes.items.push(InboxMessage::Event(event).post(inbox::event_key(topic, position)));
            changes
                .items
                .extend(mark.map(|mark| Receipt::Read.put(mark, now).expect(Expected::Absent)));
            let published_at =
                context.and_then(|it| published_at(it.message())).unwrap_or(now).min(now);
            let arrived = encode(&Arrived { published_at, until, tenant: self.tenant.clone() });
            let arrived =
                ItemChange::put(SAGA_RECEIPT, inbox::arrival_key(topic, position), arrived);
            changes.items.push(arrived.due_at(until + ARRIVAL_TIME));
            // Once a second, because all events of the subscription would wait for this item.
            if let Some(context) = context
                && self.intake_second.swap(now.timestamp(), Relaxed) != now.timestamp()
            {
                let key = inbox::intake_key(&self.broker_tenant, context.queue());
                let intake = ItemChange::put(SAGA_RECEIPT, key, encode(&published_at));
                changes.items.push(intake.due_at(now + POSITION_TIME));
            }
            storage::commit(&*self.store, changes).await
        })
        .await
    }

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

    /// Returns the first event that the saga has not received, and that was still kept when it began to wait.
    pub(crate) async fn next_event(&self, wait: &Wait) -> Result<Option<End>> {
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

    /// Returns an event that has arrived after the start of a saga, but has expired before the saga began to wait.
    pub(crate) async fn missed_event(&self, wait: &Wait) -> Result<Option<(SagaInfo, Arrived)>> {
        // Usually there is none, which saves reading the saga.
        if self.expired_after(wait, wait.after).await?.is_none() {
            return Ok(None);
        }
        let saga = self.status(&wait.of.saga).await?;
        let is_judged = |it: &SagaInfo| it.run_id() == wait.of.run_id && it.remembers(wait.topic);
        let Some(saga) = saga.filter(is_judged) else { return Ok(None) };
        let after = saga.last_event(wait.topic).max(saga.started_at.timestamp_micros());
        let Some(event) = self.expired_after(wait, after).await? else { return Ok(None) };
        Ok(self.has_tenant(&saga.id, &event.tenant).await?.then_some((saga, event)))
    }

    async fn expired_after(&self, wait: &Wait, position: i64) -> Result<Option<Arrived>> {
        let query = ItemQuery::new(SAGA_RECEIPT, 1).with_prefix(inbox::arrival_prefix(wait.topic));
        let query = query.with_after(inbox::arrival_key(wait.topic, position));
        let next = self.store.items(&query).await?.pop();
        let next = next.map(|item| decode::<Arrived>(&item.key, &item.data)).transpose()?;
        Ok(next.filter(|it| it.until < wait.since))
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

/// AMQP 0.9.1 keeps only the seconds of a timestamp. The ID of Postrider's own events has the milliseconds.
fn published_at(message: &Message) -> Option<DateTime<Utc>> {
    let stated = message.timestamp?;
    let exact = || {
        let id = Uuid::try_parse(message.message_id.as_deref()?).ok()?;
        let (seconds, nanos) = id.get_timestamp()?.to_unix();
        DateTime::from_timestamp(seconds.try_into().ok()?, nanos)
    };
    let is_same_second = |it: &DateTime<Utc>| (stated..stated + TimeDelta::seconds(1)).contains(it);
    Some(exact().filter(is_same_second).unwrap_or(stated))
}

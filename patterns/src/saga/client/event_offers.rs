//! Keeps events for sagas. The events of one type and key form a topic.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Message, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{SagaClient, to_value};
use crate::{
    background::repeat_on_conflict,
    consumer::Context,
    message::derived_id,
    pubsub::Event,
    saga::format::{
        Arrived, InboxMessage, KeptEvent, RECEIPT_TIME, decode, encode, first_name, inbox, storage,
    },
    store::{Changes, Expected, Item, ItemChange, kinds::SAGA_RECEIPT},
};

const MAX_KEEP: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The last position of a topic is kept longer than any clock is wrong.
const POSITION_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// For so long after an event has expired, a saga that has missed it is reported.
const ARRIVAL_TIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The mark against the repeat of an event. Stored marks can have another value, and then only their existence counts.
#[derive(Serialize, Deserialize)]
struct Offered {
    position: i64,
    keep: Duration,
}

impl SagaClient {
    /// Gives an event to the sagas that [wait](crate::saga::Saga::event) for its type and key, or begin to within `keep`, at
    /// most 366 days. Sagas that exist already get it for 7 more days.
    /// Call it in the handler of a durable subscription. Cancellation safe.
    ///
    /// For 7 days, a repeat with the same `message_id` does nothing, unless its `keep` is longer.
    /// In a race, the event has the time of this call, so prefer [`offer_delivered_event`](Self::offer_delivered_event).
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
        let mark = mark.map(|mark| mark.to_string());
        let keep = keep.min(MAX_KEEP);
        repeat_on_conflict(|| self.try_offer(topic, &data, mark.as_deref(), keep, context)).await
    }

    async fn try_offer(
        &self,
        topic: Uuid,
        data: &Value,
        mark: Option<&str>,
        keep: Duration,
        context: Option<&Context>,
    ) -> Result<()> {
        let known = match mark {
            Some(mark) => self.store.item(SAGA_RECEIPT, mark).await?,
            None => None,
        };
        let earlier = known.as_ref().and_then(|item| decode::<Offered>(&item.key, &item.data).ok());
        // Only a service that keeps the event for longer has something to add.
        if known.is_some() && earlier.as_ref().is_none_or(|earlier| earlier.keep >= keep) {
            return Ok(());
        }
        let last = self.store.item(SAGA_RECEIPT, &topic.to_string()).await?;
        let now = self.now();
        let after: i64 = last.as_ref().map_or(Ok(0), |item| decode(&item.key, &item.data))?;
        let position =
            earlier.map_or_else(|| now.timestamp_micros().max(after + 1), |it| it.position);
        let until = now + keep;
        let expected = |item: &Option<Item>| {
            item.as_ref().map_or(Expected::Absent, |it| Expected::Version(it.version))
        };

        let latest = ItemChange::put(SAGA_RECEIPT, topic.to_string(), encode(&position.max(after)));
        let due = last.as_ref().and_then(|item| item.due).max(Some(until + POSITION_TIME));
        let mut changes = Changes::new().item(ItemChange { due, ..latest.expect(expected(&last)) });
        let event =
            KeptEvent { topic, position, until, tenant: self.tenant.clone(), data: data.clone() };
        changes.items.push(InboxMessage::Event(event).post(inbox::event_key(topic, position)));
        changes.items.extend(mark.map(|mark| {
            let put = ItemChange::put(SAGA_RECEIPT, mark, encode(&Offered { position, keep }));
            put.due_at(now + RECEIPT_TIME).expect(expected(&known))
        }));
        let published_at =
            context.and_then(|it| published_at(it.message())).unwrap_or(now).min(now);
        let arrived = encode(&Arrived { published_at, until, tenant: self.tenant.clone() });
        let arrived = ItemChange::put(SAGA_RECEIPT, inbox::arrival_key(topic, position), arrived);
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

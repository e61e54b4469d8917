//! Keeps events for sagas, and finds those that a step waits for.
//!
//! The events of one type and key form a topic. A wait and an event are each committed before the postman looks for the other,
//! so they meet whichever comes first.

use std::time::Duration;

use chrono::DateTime;
use postrider_core::{Error, ErrorKind, Result};
use uuid::Uuid;

use super::{
    client::{SagaClient, to_value},
    commands::{End, Seen},
    mail::{self, KeptEvent, Letter, Receipt, Wait},
    storage::{self, PAGE, UNFINISHED, decode, encode},
};
use crate::{
    message::derived_id,
    pubsub::Event,
    saga::payload::first_name,
    store::{
        Changes, Expected, ItemChange, ItemQuery, Tenant, Tenants,
        kinds::{SAGA_MAIL, SAGA_RECEIPT},
    },
};

const MAX_KEEP: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The last position of a topic is kept longer than any clock is wrong.
const POSITION_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The first event usually matches.
const EVENT_PAGE: usize = 4;

impl SagaClient {
    /// Gives an event to the sagas that [wait](crate::saga::Saga::event) for its type and key, or begin to within `keep`, at
    /// most 366 days. Call it in the handler of a durable subscription. Cancellation safe.
    ///
    /// For 7 days, a repeat with the same `message_id` does nothing.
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
        let Some(key) = event.aggregate_id() else {
            let why = format!(
                "sagas find an event by its key, but '{}' has none; add `key = field` to its `#[event(…)]`",
                E::TYPE
            );
            return Err(Error::new(ErrorKind::Invalid, "offer", why));
        };
        let (topic, data) = (mail::topic(first_name::<E>(), &key), to_value(event)?);
        let mark = message_id.map(|id| derived_id([topic.as_bytes().as_slice(), id.as_bytes()]));
        loop {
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
            changes.items.push(Letter::Event(event).post(mail::event_key(topic, position)));
            changes
                .items
                .extend(mark.map(|mark| Receipt::Read.put(mark, now).expect(Expected::Absent)));
            match storage::commit(&*self.store, changes).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed,
            }
        }
    }

    /// Returns all waits for a topic.
    pub(super) async fn waits(&self, topic: Uuid) -> Result<Vec<Wait>> {
        let (mut query, mut waits) =
            (ItemQuery::new(SAGA_MAIL, PAGE).with_prefix(mail::wait_prefix(topic)), Vec::new());
        loop {
            let page = self.store.items(&query).await?;
            for item in &page {
                if let Letter::Wait(wait) = Letter::from_item(item)? {
                    waits.push(wait);
                }
            }
            let Some(last) = page.get(PAGE - 1) else { return Ok(waits) };
            query.after.clone_from(&last.key);
        }
    }

    /// Returns the first event that the saga has not received, and that was still kept when it began to wait.
    pub(super) async fn next_event(&self, wait: &Wait) -> Result<Option<End>> {
        let query =
            ItemQuery::new(SAGA_MAIL, EVENT_PAGE).with_prefix(mail::event_prefix(wait.topic));
        let mut query = query.with_after(mail::event_key(wait.topic, wait.after));
        loop {
            let page = self.store.items(&query).await?;
            for item in &page {
                if let Letter::Event(KeptEvent { topic, position, until, tenant, data }) =
                    Letter::from_item(item)?
                    && until >= wait.since
                    && self.has_tenant(&wait.of.saga, &tenant).await?
                {
                    let at =
                        DateTime::from_timestamp_millis(position / 1_000).unwrap_or(wait.since);
                    let seen = Some((topic, Seen { position, until }));
                    return Ok(Some(End { outcome: Ok(data), at, is_settled: false, seen }));
                }
            }
            let Some(last) = page.get(query.max - 1) else { return Ok(None) };
            (query.after, query.max) = (last.key.clone(), PAGE);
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

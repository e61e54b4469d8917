//! Dead-letters messages, which NATS does not do itself, with the headers of RabbitMQ.

use std::sync::Arc;

use postrider_core::{Address, Env, Envelope, HeaderValue, Headers, Queue, Result, Verdict};

use crate::{
    letter::Letter,
    link::REQUEST_TIMEOUT,
    router::Router,
    wire::{History, Parcel},
};

/// A dead letter must fit into the reserve of its message.
const MAX_REASON_BYTES: usize = 512;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Reason<'a> {
    Rejected(&'a str),
    Expired,
    MaxLength,
    DeliveryLimit,
}

/// Returns the part of the reason for a rejection that is stored.
pub(crate) fn shortened(why: &str) -> String {
    why[..why.floor_char_boundary(MAX_REASON_BYTES)].to_owned()
}

fn field<'a>(death: &'a HeaderValue, name: &str) -> Option<&'a HeaderValue> {
    death.as_map()?.get(name)
}

fn text<'a>(death: &'a HeaderValue, name: &str) -> &'a str {
    field(death, name).and_then(HeaderValue::as_text).unwrap_or_default()
}

/// Returns the queues that have dead-lettered the message since it was last rejected. It would circulate among them forever.
fn add_death(
    Envelope { address, message, .. }: &mut Envelope,
    queue: &str,
    reason: Reason<'_>,
    env: &Env,
) -> Vec<String> {
    let headers = &mut message.headers;
    let reason = match reason {
        Reason::Rejected(why) => {
            headers.set("postrider-reason", shortened(why));
            "rejected"
        }
        Reason::Expired => "expired",
        Reason::MaxLength => "maxlen",
        Reason::DeliveryLimit => "delivery_limit",
    };
    let mut deaths =
        headers.get("x-death").and_then(HeaderValue::as_list).unwrap_or_default().to_vec();
    let earlier = deaths
        .extract_if(.., |it| (text(it, "queue"), text(it, "reason")) == (queue, reason))
        .next();
    let mut death = Headers::new();
    death.set(
        "count",
        earlier.and_then(|it| field(&it, "count")?.as_int()).unwrap_or(0).saturating_add(1),
    );
    death.set("time", env.timestamp());
    death.set("routing-keys", vec![HeaderValue::from(address.routing_key().to_owned())]);
    if let Some(ttl) = message.ttl.take() {
        death.set("original-expiration", ttl.as_millis().to_string());
    }
    for (name, value) in
        [("queue", queue), ("reason", reason), ("exchange", address.exchange_name())]
    {
        let first = format!("x-first-death-{name}");
        if headers.get(&first).is_none() {
            headers.set(first, value.to_owned());
        }
        headers.set(format!("x-last-death-{name}"), value.to_owned());
        death.set(name, value.to_owned());
    }
    deaths.insert(0, death.into());
    let cycle = deaths.iter().take_while(|it| text(it, "reason") != "rejected");
    let cycle = cycle.map(|it| text(it, "queue").to_owned()).collect();
    headers.set("x-death", deaths);
    cycle
}

/// Sends the dead letter at once. The message may leave its queue if the future succeeds.
pub(crate) fn send(
    (router, env): (&Router, &Env),
    queue: &Queue,
    (mut parcel, origin): (Parcel, String),
    reason: Reason<'_>,
) -> impl Future<Output = Result<()>> + use<> {
    let must_arrive = queue.at_least_once_dead_letters;
    let confirm = queue.dead_letter.as_ref().map(|to| {
        let envelope = Arc::make_mut(&mut parcel.envelope);
        let cycle = add_death(envelope, &queue.name, reason, env);
        let key = to.routing_key.as_deref().unwrap_or(envelope.address.routing_key()).to_owned();
        envelope.address = Address::exchange(to.exchange.clone(), key);
        parcel.history = History::default();
        let (mut letter, confirm) = Letter::new(parcel, env.deadline(REQUEST_TIMEOUT));
        (letter.origin, letter.avoids) = (Some(origin), cycle);
        router.post(letter, None);
        confirm
    });
    async move {
        let Some(confirm) = confirm else { return Ok(()) };
        match confirm.await {
            Verdict::Unroutable if !must_arrive => Ok(()),
            verdict => verdict.into_result(),
        }
    }
}

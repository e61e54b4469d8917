//! Compares an existing queue or exchange with what a pattern wants.

use std::fmt::Debug;

use postrider_core::{
    Binding, Capabilities, Difference, Entity, Error, ErrorKind, Exchange, ExchangeKind, Overflow,
    Queue, QueueKind, Result,
};

fn refuse<T>(entity: &'static str, name: &str, why: String) -> Result<T> {
    Err(Error::new(ErrorKind::Mismatch, "declare", why).with_context(entity, name.to_owned()))
}

fn show<T: Debug>(value: Option<T>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| format!("{value:?}"))
}

/// Returns the guarantees of `wanted` that `found` lacks.
///
/// # Errors
///
/// [`ErrorKind::Mismatch`] if the pattern would reorder messages, lose them or never remove them.
pub(super) fn queue_lacks(
    wanted: &Queue,
    found: &Queue,
    broker: &Capabilities,
) -> Result<Vec<String>> {
    let name = &*wanted.name;
    if found.kind == QueueKind::Stream {
        let why = "the queue is a stream, which keeps handled messages; use another name";
        return refuse("queue", name, why.to_owned());
    }
    if wanted.single_active_consumer && !(found.single_active_consumer && found.kind == wanted.kind)
    {
        let why = "the existing queue cannot keep the order of messages, because it is not a quorum \
                   queue with a single active consumer; use another name";
        return refuse("queue", name, why.to_owned());
    }
    if let Some(limit) = found.delivery_limit
        && is_browsed(wanted)
        && !broker.uncounted_release
    {
        let why = format!(
            "reading would remove its messages, because the queue has the delivery limit {limit} and \
             this broker counts each read; use another name, or empty the queue with a shovel, and \
             only then replace it"
        );
        return refuse("queue", name, why);
    }
    // Only task queues have both. A worker can enforce a shorter time to live than its queue's, but no longer one.
    let has_own_ttl = wanted.dead_letter.is_some() && wanted.message_ttl.is_some();
    if let Some((own, kept)) = wanted.message_ttl.zip(found.message_ttl)
        && has_own_ttl
        && kept.as_millis() < own.as_millis()
    {
        let why = format!(
            "the option `ttl` is {own:?}, but the existing queue expires its messages after {kept:?}; use another name, \
             or remove the queue when it is empty"
        );
        return refuse("queue", name, why);
    }
    let mut lacks = Vec::new();
    let mut lack = |is_lacking: bool, text: String| lacks.extend(is_lacking.then_some(text));
    let is_quorum = |queue: &Queue| queue.kind == QueueKind::Quorum;
    let is_downgrade = is_quorum(wanted) && !is_quorum(found);
    lack(!found.durable, "durability: it is lost when the broker restarts".to_owned());
    lack(is_downgrade, "replication: it is unavailable while its node is down".to_owned());
    lack(
        found.auto_delete || (found.expires.is_some() && found.expires != wanted.expires),
        "permanence: the broker removes it with its messages when it has no consumers".to_owned(),
    );
    lack(
        wanted.delivery_limit.is_some() && found.delivery_limit.is_none(),
        "a delivery limit: a message that crashes its consumer is delivered forever".to_owned(),
    );
    lack(
        is_downgrade && wanted.dead_letter.is_some() && found.max_priority.is_none(),
        "priorities: messages are delivered in the order of their arrival".to_owned(),
    );
    lack(
        wanted.dead_letter.is_some() && found.dead_letter != wanted.dead_letter,
        format!(
            "the dead-letter route: messages that expire or exceed its length {}",
            found.dead_letter.as_ref().map_or("are dropped".to_owned(), |it| format!("go to {it}"))
        ),
    );

    let drops_head = |queue: &Queue| is_limited(queue) && queue.overflow == Overflow::DropHead;
    lack(
        drops_head(found) && !drops_head(wanted),
        "backpressure: when it is full, the broker removes its oldest messages".to_owned(),
    );
    let mut option = |name: &str, applies: bool, wanted: String, found: String| {
        let text = format!("the option `{name}`: it is {wanted}, but the queue keeps {found}");
        lack(applies && wanted != found, text);
    };
    let (limit, own_limit) = (found.delivery_limit, wanted.delivery_limit);
    option("delivery_limit", limit.is_some(), show(own_limit), show(limit));
    option("ttl", !has_own_ttl, show(wanted.message_ttl), show(found.message_ttl));
    let (length, own_length) = (found.max_length, wanted.max_length);
    let length_option = if own_length.is_some() { "max_waiting" } else { "max_length" };
    option(length_option, true, show(own_length), show(length));
    let (bytes, own_bytes) = (found.max_length_bytes, wanted.max_length_bytes);
    let size_option =
        if own_bytes.is_some() { "dead_letter_max_bytes" } else { "max_length_bytes" };
    option(size_option, true, show(own_bytes), show(bytes));
    Ok(lacks)
}

/// Whether readers put the messages back: dead letters, and the retained value of a setting.
fn is_browsed(wanted: &Queue) -> bool {
    let retains = wanted.max_length == Some(1) && wanted.overflow == Overflow::DropHead;
    wanted.delivery_limit.is_none() && (wanted.kind == QueueKind::Quorum || retains)
}

pub(crate) const fn is_limited(queue: &Queue) -> bool {
    queue.max_length.is_some() || queue.max_length_bytes.is_some()
}

/// Returns the guarantees of `wanted` that `found` lacks. `may_broadcast` is whether the pattern can ignore messages that
/// it has not asked for.
///
/// # Errors
///
/// [`ErrorKind::Mismatch`] if one of `bindings` would receive other messages than it should.
pub(super) fn exchange_lacks(
    wanted: &Exchange,
    found: &Exchange,
    bindings: &[&Binding],
    may_broadcast: bool,
) -> Result<Vec<String>> {
    use ExchangeKind::{Direct, Fanout, Headers, Topic};
    let routes_alike = match (wanted.kind, found.kind) {
        (Topic | Direct, Topic | Direct) => true,
        (Topic | Direct, Fanout | Headers) => may_broadcast,
        (wanted, found) => wanted == found,
    };
    if !routes_alike || wanted.alternate.is_some() && found.alternate != wanted.alternate {
        let entity = Entity::Exchange(wanted.clone());
        return Difference::of_exchanges(wanted, found)
            .map_or(Ok(Vec::new()), |difference| Err(difference.into_error(&entity)));
    }
    let is_pattern = |key: &str| key.split('.').any(|word| word == "*" || word == "#");
    if (wanted.kind, found.kind) == (Topic, Direct)
        && let Some(binding) = bindings.iter().find(|it| is_pattern(&it.key))
    {
        let why = format!(
            "the exchange is direct, so the pattern '{}' would match nothing; name each type",
            binding.key
        );
        return refuse("exchange", &wanted.name, why);
    }
    let mut lacks = Vec::new();
    // A publisher loses nothing.
    if !bindings.is_empty() {
        if matches!(found.kind, Fanout | Headers) && found.kind != wanted.kind {
            lacks.push("routing by key: each bound queue receives all its messages".to_owned());
        }
        if !found.durable || found.auto_delete {
            lacks.push("durability: the broker may remove it with its bindings".to_owned());
        }
    }
    Ok(lacks)
}

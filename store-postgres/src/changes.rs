use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, SecondsFormat, Utc};
use postrider_core::Result;
use postrider_patterns::store::{Changes, EventRecord, Expected, ItemChange, encode_envelope};
use postrider_postgres::STORE_FORMAT;
use serde_json::{Value, json};

/// Converts changes to the argument of the SQL function `postrider.commit`, of the type `jsonb`. With
/// `?schema=billing` in the URL of the store, the function is `billing.commit`.
///
/// # Errors
///
/// Those of [`Changes::prepared`].
pub fn to_json(changes: &Changes) -> Result<Value> {
    let changes = &*changes.prepared()?;
    let envelopes = changes.messages.iter().map(|message| encode_envelope(&message.envelope));
    let mut json = encode(changes, &envelopes.collect::<Result<Vec<_>>>()?);
    json["format"] = STORE_FORMAT.into();
    Ok(json)
}

/// `envelopes` has the encoded envelope of each message.
pub(crate) fn encode(changes: &Changes, envelopes: &[Vec<u8>]) -> Value {
    let appends = changes.appends.iter().map(|entry| {
        json!({
            "journal": entry.journal,
            "number": to_integer(entry.number),
            "data": BASE64_STANDARD.encode(&entry.data),
        })
    });

    let published = changes.published.iter().map(|id| to_integer(*id));
    let streams = changes.expected_streams.iter();
    let expected_items = changes.expected_items.iter().map(
        |item| json!({ "kind": item.kind, "key": item.key, "version": to_integer(item.version) }),
    );
    json!({
        "expected_items": expected_items.collect::<Vec<_>>(),
        "expected_streams": streams.map(|(name, at)| json!([name, to_integer(*at)])).collect::<Vec<_>>(),
        "events": changes.events.iter().map(event).collect::<Vec<_>>(),
        "erased_streams": changes.erased_streams,
        "appends": appends.collect::<Vec<_>>(),
        "deleted_journals": changes.deleted_journals,
        "items": changes.items.iter().map(item).collect::<Vec<_>>(),
        "messages": messages(changes, envelopes).collect::<Vec<_>>(),
        "published": published.collect::<Vec<_>>(),
    })
}

pub(crate) fn messages(changes: &Changes, envelopes: &[Vec<u8>]) -> impl Iterator<Item = Value> {
    changes.messages.iter().zip(envelopes).map(|(message, envelope)| {
        let data = BASE64_STANDARD.encode(envelope);
        json!({ "key": message.key, "data": data, "tenant": message.tenant.as_str() })
    })
}

fn event(event: &EventRecord) -> Value {
    json!({
        "stream": event.stream,
        "version": to_integer(event.version),
        "id": event.id.to_string(),
        "type": event.event_type,
        "type_version": event.type_version,
        "time": format_time(event.time),
        "data": BASE64_STANDARD.encode(&event.data),
        "origin": event.origin.as_ref().map(|origin| BASE64_STANDARD.encode(origin)),
    })
}

fn item(change: &ItemChange) -> Value {
    let expected = match change.expected {
        Expected::Any => Value::Null,
        Expected::Absent => json!("absent"),
        Expected::Version(version) => json!(to_integer(version)),
    };
    let mut item = json!({
        "kind": change.kind,
        "key": change.key,
        "expected": expected,
        "data": change.data.as_ref().map(|data| BASE64_STANDARD.encode(data)),
        "due": change.due.map(format_time),
        "owner": change.owner.map(|owner| owner.to_string()),
        "tenant": change.lane.as_ref().map(|lane| lane.tenant.as_str()),
        "lane": change.lane.as_ref().map(|lane| &lane.name),
    });
    for (name, key) in
        ["key1", "key2", "key3", "key4", "key5"].into_iter().zip(change.index_keys.all())
    {
        if let Some(key) = key {
            item[name] = BASE64_STANDARD.encode(key).into();
        }
    }
    item
}

fn format_time(time: DateTime<Utc>) -> String {
    limit_time(time).to_rfc3339_opts(SecondsFormat::Micros, true)
}

/// PostgreSQL does not accept the format of years after 9999.
pub(crate) fn limit_time(time: DateTime<Utc>) -> DateTime<Utc> {
    time.min(DateTime::from_timestamp(253_402_300_799, 0).unwrap_or_default())
}

/// PostgreSQL has no unsigned integers. No stored number is as large as the maximum.
pub(crate) fn to_integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Whether a commit takes the lock of all events.
pub(crate) const fn locks_events(changes: &Changes) -> bool {
    let Changes { events, expected_streams, erased_streams, .. } = changes;
    !events.is_empty() || !expected_streams.is_empty() || !erased_streams.is_empty()
}

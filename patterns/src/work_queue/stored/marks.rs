//! The headers of a stored task.

use std::time::Duration;

use postrider_core::{HeaderValue, Message};

use crate::{message::headers, store::MAX_KEY_BYTES};

const DAY: u64 = 24 * 60 * 60;

pub(in crate::work_queue) const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * DAY);
pub(in crate::work_queue) const MIN_RETENTION: Duration = Duration::from_secs(1);

/// A century, so that each database can represent the time of the deletion.
pub(in crate::work_queue) const MAX_RETENTION: Duration = Duration::from_secs(36_500 * DAY);

/// The value of [`headers::STORED`]. It is constant, because a binding compares it.
pub(super) const STORED: &str = "true";

pub(in crate::work_queue) fn mark(message: &mut Message, retention: Duration) {
    message.headers.set(headers::STORED, STORED);
    if retention != DEFAULT_RETENTION {
        let seconds = i64::try_from(retention.as_secs()).unwrap_or(i64::MAX);
        message.headers.set(headers::RETENTION_SECONDS, seconds);
    }
}

/// Returns the ID of a stored task, and `None` for all other messages.
pub(super) fn stored_id(message: &Message) -> Option<&str> {
    message.headers.get(headers::STORED)?;
    message.message_id.as_deref().filter(|id| is_key(id))
}

pub(super) fn is_key(id: &str) -> bool {
    !id.is_empty() && id.len() <= MAX_KEY_BYTES && !id.contains('\0')
}

pub(super) fn retention(message: &Message) -> Duration {
    let seconds = number(message, headers::RETENTION_SECONDS);
    seconds.map_or(DEFAULT_RETENTION, Duration::from_secs).clamp(MIN_RETENTION, MAX_RETENTION)
}

pub(super) fn tag(message: &Message) -> Option<String> {
    message.headers.get(headers::TAG)?.as_text().map(str::to_owned)
}

pub(super) fn redrives(message: &Message) -> u64 {
    number(message, headers::REDRIVES).unwrap_or(0)
}

pub(super) fn was_dead(message: &Message) -> bool {
    message.headers.get(headers::WAS_DEAD).is_some()
}

pub(super) fn generation(message: &Message) -> u64 {
    number(message, headers::GENERATION).unwrap_or(0)
}

pub(super) fn set_generation(message: &mut Message, generation: u64) {
    message.headers.set(headers::GENERATION, generation.cast_signed());
}

fn number(message: &Message, header: &str) -> Option<u64> {
    message.headers.get(header).and_then(HeaderValue::as_int)?.try_into().ok()
}

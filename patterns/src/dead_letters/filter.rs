use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use chrono::{DateTime, Utc};
use postrider_core::HeaderValue;

use super::{DeadMessage, DeadReason, Fingerprint, message::current_code};
use crate::error::ErrorClass;

/// Selects dead letters that meet all conditions.
///
/// # Example: failures since noon because of a missing customer
///
/// ```
/// use chrono::{DateTime, Utc};
/// use postrider::{ErrorClass, dead_letters::DeadLetterFilter};
///
/// let noon: DateTime<Utc> = "2026-01-01T12:00:00Z".parse()?;
/// let filter = DeadLetterFilter::all()
///     .class(ErrorClass::NotFound)
///     .since(noon)
///     .matching(|dead| dead.error().is_some_and(|error| error.contains("customer")));
/// # drop(filter);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
#[must_use = "pass it to a method of DeadLetters"]
pub struct DeadLetterFilter {
    conditions: Vec<Arc<Condition>>,
    /// For each condition that is used up by its matches, the number that is left.
    quotas: Vec<Arc<AtomicU64>>,
}

type Condition = dyn Fn(&DeadMessage) -> bool + Send + Sync;

impl DeadLetterFilter {
    /// Selects all dead letters.
    pub const fn all() -> Self {
        Self { conditions: Vec::new(), quotas: Vec::new() }
    }

    /// Selects an error class.
    pub fn class(self, class: ErrorClass) -> Self {
        self.matching(move |dead| dead.class() == Some(class))
    }

    /// Selects an error code.
    pub fn code(self, code: impl Into<String>) -> Self {
        let code = code.into();
        self.matching(move |dead| dead.code() == Some(current_code(&code)))
    }

    /// Selects a reason.
    pub fn reason(self, reason: DeadReason) -> Self {
        self.matching(move |dead| dead.reason() == reason)
    }

    /// Selects a message type.
    pub fn message_type(self, message_type: impl Into<String>) -> Self {
        let message_type = message_type.into();
        self.matching(move |dead| dead.message().message_type.as_deref() == Some(&message_type))
    }

    /// Selects a message ID.
    pub fn message_id(self, id: impl Into<String>) -> Self {
        let id = id.into();
        self.matching(move |dead| dead.message().message_id.as_deref() == Some(&id))
    }

    /// Selects an ordering key.
    pub fn key(self, key: impl Into<String>) -> Self {
        let key = key.into();
        self.matching(move |dead| dead.message().key.as_deref() == Some(&key))
    }

    /// Selects a header value.
    pub fn header(self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        let (name, value) = (name.into(), value.into());
        self.matching(move |dead| dead.message().headers.get(&name) == Some(&value))
    }

    /// Selects messages dead-lettered at this time or later.
    pub fn since(self, time: DateTime<Utc>) -> Self {
        self.matching(move |dead| dead.dead_lettered_at().is_some_and(|at| at >= time))
    }

    /// Selects messages dead-lettered before this time.
    pub fn before(self, time: DateTime<Utc>) -> Self {
        self.matching(move |dead| dead.dead_lettered_at().is_some_and(|at| at < time))
    }

    /// Selects those that [contain](DeadMessage::contains) a text.
    pub fn containing(self, text: impl Into<String>) -> Self {
        let text = text.into();
        self.matching(move |dead| dead.contains(&text))
    }

    /// Selects only the first `count` matches, also over the clones of the filter. Add this condition last.
    ///
    /// Unlike with [`max_messages`](super::RedriveOptions::max_messages), the others keep their order on any broker.
    pub fn first(mut self, count: u64) -> Self {
        let quota = Arc::new(AtomicU64::new(count));
        self.quotas.push(Arc::clone(&quota));
        self.matching(move |_| {
            quota.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1)).is_ok()
        })
    }

    /// Selects one dead letter for each fingerprint, so that an operation affects only those that were shown before.
    ///
    /// Each match uses up its fingerprint, also in clones of the filter. Add this condition last.
    pub fn once_each(self, fingerprints: impl IntoIterator<Item = Fingerprint>) -> Self {
        let mut left = HashMap::<_, u64>::new();
        for fingerprint in fingerprints {
            *left.entry(fingerprint).or_default() += 1;
        }
        let (total, left) = (left.values().sum(), Mutex::new(left));
        self.matching(move |dead| {
            let mut left = left.lock().unwrap_or_else(PoisonError::into_inner);
            let count = left.get_mut(&dead.fingerprint()).filter(|count| **count > 0);
            count.map(|count| *count -= 1).is_some()
        })
        .first(total)
    }

    /// Adds a condition.
    pub fn matching(
        mut self,
        condition: impl Fn(&DeadMessage) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.conditions.push(Arc::new(condition));
        self
    }

    /// Whether a dead letter meets all conditions.
    #[must_use]
    pub fn matches(&self, dead: &DeadMessage) -> bool {
        self.conditions.iter().all(|condition| condition(dead))
    }

    /// Whether no further dead letter can match.
    pub(super) fn is_used_up(&self) -> bool {
        self.quotas.iter().any(|left| left.load(Ordering::Relaxed) == 0)
    }
}

impl fmt::Debug for DeadLetterFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetterFilter").field("conditions", &self.conditions.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use postrider_core::{Address, Envelope, Message};

    use super::*;
    use crate::message::headers;

    #[test]
    fn all_conditions_must_be_met() {
        let message = Message::new("")
            .with_type("order.created")
            .with_message_id("7")
            .with_key("customer-3")
            .with_header("tenant", "north")
            .with_header(headers::ERROR_CLASS, "INVALID")
            .with_header(headers::ERROR_CODE, "EMPTY_ORDER")
            .with_header(headers::DEAD_LETTERED_AT, "2026-01-01T12:00:00.000Z");
        let dead = DeadMessage::new(Arc::new(Envelope::new(Address::queue("dead"), message)));
        let at = |hour: u8| format!("2026-01-01T{hour}:00:00Z").parse::<DateTime<Utc>>().unwrap();
        let all = DeadLetterFilter::all;
        let matching = [
            all().containing("Tenant=North").containing("customer-3").first(1),
            all(),
            all().class(ErrorClass::Invalid).code("EMPTY_ORDER").reason(DeadReason::Failed),
            all().message_type("order.created").message_id("7").key("customer-3"),
            all().header("tenant", "north").since(at(12)).before(at(13)),
        ];
        let others = [
            all().containing("south"),
            all().first(0),
            all().class(ErrorClass::Internal),
            all().code("PANIC"),
            all().reason(DeadReason::Expired),
            all().message_type("order.paid"),
            all().message_id("8"),
            all().key("customer-4"),
            all().header("tenant", "south"),
            all().header("region", "north"),
            all().since(at(13)),
            all().before(at(12)),
            all().matching(|_| false).class(ErrorClass::Invalid),
        ];
        assert!(matching.iter().all(|filter| filter.matches(&dead)));
        assert!(!others.iter().any(|filter| filter.matches(&dead)));
    }
}

//! What a store records of the broker of a tenant.

use std::{collections::BTreeSet, mem};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Clusters whose nodes get new names would otherwise fill the item.
const MAX_ADDRESSES: usize = 32;

/// How long a broker can take its place back. A forgotten program on an old broker must not lock out the new one for ever.
const OBJECTION_TIME: TimeDelta = TimeDelta::days(1);

/// Which messages of the outbox wait for an operator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Hold {
    #[default]
    Nothing,
    /// The broker lacks the queues of subscribers that have not started on it.
    Events,
    /// The messages may have been stored for another broker.
    All,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store) struct Binding {
    /// It names the [marker](super::marker). `None` if the programs may not declare one.
    pub(super) id: Option<Uuid>,
    /// Where programs have reached the broker. It is empty until the first one has.
    pub(super) addresses: BTreeSet<String>,
    pub(super) hold: Hold,
    /// Whether two brokers had one address, which therefore proves nothing.
    pub(super) is_contested: bool,
    /// The bindings that programs have replaced, the oldest first.
    replaced: Vec<Replaced>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Replaced {
    binding: Binding,
    at: DateTime<Utc>,
}

impl Binding {
    pub(super) fn new(id: Option<Uuid>, address: &str) -> Self {
        Self { id, ..Self::default() }.with_address(address)
    }

    pub(super) fn with_address(mut self, address: &str) -> Self {
        if self.addresses.len() >= MAX_ADDRESSES && !self.addresses.contains(address) {
            self.addresses.pop_first();
        }
        self.addresses.insert(address.to_owned());
        self
    }

    pub(super) fn holding(mut self, hold: Hold) -> Self {
        self.hold = self.hold.max(hold);
        self
    }

    /// Gives it another marker, and remembers the present one.
    pub(super) fn renewed(mut self, id: Option<Uuid>, now: DateTime<Utc>) -> Self {
        let mut replaced = mem::take(&mut self.replaced);
        replaced.retain(|it| now - it.at < OBJECTION_TIME);
        if self.id.is_some() && replaced.len() < MAX_ADDRESSES {
            replaced.push(Replaced { binding: self.clone(), at: now });
        }
        Self { id, replaced, ..self }
    }

    /// Returns the bindings whose brokers can still take their place back.
    pub(super) fn predecessors(&self, now: DateTime<Utc>) -> impl Iterator<Item = &Self> {
        self.replaced.iter().filter(move |it| now - it.at < OBJECTION_TIME).map(|it| &it.binding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_address_is_always_recorded() {
        let binding = (0..99)
            .fold(Binding::default(), |it, node| it.with_address(&format!("node-{}", 99 - node)));
        assert!(binding.addresses.contains("node-1") && binding.addresses.len() == MAX_ADDRESSES);
    }

    #[test]
    fn a_replaced_broker_can_object_for_a_day() {
        let (now, id) = (DateTime::UNIX_EPOCH, |number| Some(Uuid::from_u128(number)));
        let later = now + TimeDelta::hours(20);
        let binding = Binding::new(id(1), "a").renewed(id(2), now).renewed(id(3), later);
        let ids = |time| binding.predecessors(time).map(|it| it.id).collect::<Vec<_>>();
        assert_eq!((ids(later), ids(now + OBJECTION_TIME)), (vec![id(1), id(2)], vec![id(2)]));
    }
}

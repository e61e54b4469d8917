//! Dispositions: AMQP 1.0 part 2, section 2.7.6.

use std::ops::RangeInclusive;

use fe2o3_amqp_types::{definitions::Role, messaging::DeliveryState, performatives};
use postrider_core::Verdict;

use crate::{codec::Cursor, error::condition};

const ACCEPTED: [u8; 4] = [0x00, 0x53, 0x24, 0x45];

const SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";

/// Consecutive delivery IDs of a session. They wrap around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeliveryRange {
    pub(super) first: u32,
    pub(super) last: u32,
}

impl DeliveryRange {
    pub(crate) const fn contains(self, delivery: u32) -> bool {
        delivery.wrapping_sub(self.first) <= self.last.wrapping_sub(self.first)
    }

    pub(super) fn parts(self) -> impl Iterator<Item = RangeInclusive<u32>> {
        let Self { first, last } = self;
        let wraps = last < first;
        [first..=if wraps { u32::MAX } else { last }].into_iter().chain(wraps.then_some(0..=last))
    }

    pub(super) fn settled(
        self,
        role: Role,
        state: Option<DeliveryState>,
    ) -> performatives::Disposition {
        let Self { first, last } = self;
        let last = (last != first).then_some(last);
        performatives::Disposition { role, first, last, settled: true, state, batchable: false }
    }
}

/// What the broker says of deliveries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    Outcome {
        range: DeliveryRange,
        verdict: Verdict,
        is_settled: bool,
    },
    /// It takes its own deliveries back, as RabbitMQ does after the consumer timeout.
    Released(DeliveryRange),
    Other,
}

impl Disposition {
    pub(super) fn read(body: &[u8]) -> Result<Self, serde_amqp::Error> {
        if let Some(accepted) = Self::read_accepted(body) {
            return Ok(accepted);
        }
        let performatives::Disposition { role, first, last, settled, state, .. } =
            serde_amqp::from_slice(body)?;
        let range = DeliveryRange { first, last: last.unwrap_or(first) };
        let verdict = match (role, state) {
            (Role::Sender, Some(DeliveryState::Released(_))) => return Ok(Self::Released(range)),
            (Role::Sender, _) => return Ok(Self::Other),
            (_, Some(DeliveryState::Accepted(_))) => Verdict::Accepted,
            (_, Some(DeliveryState::Released(_))) => Verdict::Unroutable,
            (_, Some(DeliveryState::Rejected(rejected))) => {
                let is_too_large =
                    rejected.error.as_ref().is_some_and(|error| condition(error) == SIZE_EXCEEDED);
                let reason = rejected.error.and_then(|error| error.description);
                let reason =
                    reason.unwrap_or_else(|| "a queue rejected the message".to_owned()).into();
                if is_too_large { Verdict::TooLarge(reason) } else { Verdict::Rejected(reason) }
            }
            (_, Some(DeliveryState::Modified(_))) => {
                Verdict::Rejected("the broker cannot accept the message now".into())
            }
            _ if settled => {
                Verdict::Unknown("the broker settled the message without an outcome".into())
            }
            _ => return Ok(Self::Other),
        };
        Ok(Self::Outcome { range, verdict, is_settled: settled })
    }

    /// Reads the usual confirm without an allocation.
    fn read_accepted(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(body);
        cursor.descriptor().ok()?;
        let mut fields = cursor.value().ok()?.fields().ok()?;
        let [role, first, last, settled] = [(); 4].map(|()| fields.next()?.ok());
        let first = u32::try_from(first?.as_unsigned()?).ok()?;
        let last = if last?.is_null() { first } else { last?.as_unsigned()?.try_into().ok()? };
        let is_accepted = role?.as_bool()? && fields.rest().starts_with(&ACCEPTED);
        let (range, is_settled) = (DeliveryRange { first, last }, settled?.as_bool()?);
        is_accepted.then_some(Self::Outcome { range, verdict: Verdict::Accepted, is_settled })
    }
}

#[cfg(test)]
mod tests {
    use fe2o3_amqp_types::messaging::{Accepted, Released};

    use super::*;

    const RANGE: DeliveryRange = DeliveryRange { first: u32::MAX, last: 1 };

    #[test]
    fn ranges_wrap_around() {
        let contained = [u32::MAX - 1, u32::MAX, 0, 1, 2].map(|id| RANGE.contains(id));
        assert_eq!(contained, [false, true, true, true, false]);
        assert_eq!(RANGE.parts().flatten().collect::<Vec<_>>(), [u32::MAX, 0, 1]);
    }

    #[test]
    fn the_meaning_of_a_state_depends_on_the_role() {
        let read = |role, state| {
            Disposition::read(&serde_amqp::to_vec(&RANGE.settled(role, state)).unwrap()).unwrap()
        };
        let outcome = |verdict| Disposition::Outcome { range: RANGE, verdict, is_settled: true };
        let (accepted, released) =
            (DeliveryState::Accepted(Accepted {}), DeliveryState::Released(Released {}));
        assert_eq!(read(Role::Sender, Some(released.clone())), Disposition::Released(RANGE));
        assert_eq!(read(Role::Sender, Some(accepted.clone())), Disposition::Other);
        assert_eq!(read(Role::Receiver, Some(released)), outcome(Verdict::Unroutable));
        assert_eq!(read(Role::Receiver, Some(accepted)), outcome(Verdict::Accepted));
        assert!(matches!(
            read(Role::Receiver, None),
            Disposition::Outcome { verdict: Verdict::Unknown(_), .. }
        ));
    }
}

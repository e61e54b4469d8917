//! Dispositions with which the broker takes deliveries back: AMQP 1.0 part 2, section 2.7.6.

use fe2o3_amqp_types::{messaging::DeliveryState, performatives::Disposition};

use crate::codec::Cursor;

/// Deliveries of a session that their sender has released, as RabbitMQ does after the consumer timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReleasedRange {
    first: u32,
    last: u32,
}

impl ReleasedRange {
    /// Returns `None` for any other disposition.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(body);
        cursor.descriptor().ok()?;
        let is_from_receiver = cursor.value().ok()?.fields().ok()?.next()?.ok()?.as_bool()?;
        // Confirms are too frequent to decode them twice.
        if is_from_receiver {
            return None;
        }
        let Disposition { first, last, state, .. } = serde_amqp::from_slice(body).ok()?;
        matches!(state, Some(DeliveryState::Released(_)))
            .then_some(Self { first, last: last.unwrap_or(first) })
    }

    /// Delivery IDs wrap around.
    pub(crate) const fn contains(self, delivery: u32) -> bool {
        delivery.wrapping_sub(self.first) <= self.last.wrapping_sub(self.first)
    }
}

#[cfg(test)]
mod tests {
    use fe2o3_amqp_types::{
        definitions::Role,
        messaging::{Accepted, Released},
    };

    use super::*;

    fn read(role: Role, state: DeliveryState) -> Option<ReleasedRange> {
        let disposition = Disposition {
            role,
            first: u32::MAX,
            last: Some(1),
            settled: false,
            state: Some(state),
            batchable: false,
        };
        ReleasedRange::read(&serde_amqp::to_vec(&disposition).unwrap())
    }

    #[test]
    fn reads_only_releases_by_the_sender() {
        let range = read(Role::Sender, DeliveryState::Released(Released {})).unwrap();
        let contained = [u32::MAX - 1, u32::MAX, 0, 1, 2].map(|id| range.contains(id));
        assert_eq!(contained, [false, true, true, true, false]);
        assert!(read(Role::Receiver, DeliveryState::Released(Released {})).is_none());
        assert!(read(Role::Sender, DeliveryState::Accepted(Accepted {})).is_none());
    }
}

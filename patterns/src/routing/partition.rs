use std::num::NonZeroU32;

use postrider_core::{Address, Error, ErrorKind, Queue, Result, Topology};
use serde::{Deserialize, Serialize};

use crate::message::{Naming, dead_letter_route, dead_letter_topology, key_slot};

const MAX_PARTITIONS: u32 = 1_024;

/// Distributes messages over a fixed number of queues by key. Messages with the same key stay in order, because
/// each queue has a single active consumer.
///
/// The queue depends only on the key and the number of queues (jump consistent hash). When the number increases
/// from `n` to `m`, about `1 - n / m` of the keys move, only to new queues. Empty the old queues first to keep the
/// order of these keys.
///
/// # Example
///
/// ```
/// use postrider::{Naming, routing::Partitioner};
///
/// let partitioner = Partitioner::new("orders", 4)?;
/// assert_eq!(partitioner.partition("customer-4"), partitioner.partition("customer-4"));
/// let queue = partitioner.queue(&Naming::default(), "customer-4");
/// assert!(queue.starts_with("orders.partition."));
/// # Ok::<(), postrider_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Wire", into = "Wire")]
pub struct Partitioner {
    queue: String,
    count: NonZeroU32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Wire {
    queue: String,
    count: u32,
}

impl TryFrom<Wire> for Partitioner {
    type Error = Error;

    fn try_from(Wire { queue, count }: Wire) -> Result<Self> {
        Self::new(queue, count)
    }
}

impl From<Partitioner> for Wire {
    fn from(Partitioner { queue, count }: Partitioner) -> Self {
        Self { queue, count: count.get() }
    }
}

impl Partitioner {
    /// Creates a partitioner for `count` queues. By default, they are named `{queue}.partition.{number}`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `count` is not between 1 and 1,024.
    pub fn new(queue: impl Into<String>, count: u32) -> Result<Self> {
        match NonZeroU32::new(count) {
            Some(count) if count.get() <= MAX_PARTITIONS => Ok(Self { queue: queue.into(), count }),
            _ => Err(Error::new(
                ErrorKind::Invalid,
                "partition",
                format!("the number of partitions must be 1 to {MAX_PARTITIONS}, not {count}"),
            )),
        }
    }

    /// Returns the number of partitions.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count.get()
    }

    /// Returns the partition of a key, starting at 0.
    #[must_use]
    pub fn partition(&self, key: &str) -> u32 {
        key_slot(key, self.count)
    }

    /// Returns the queue of a key.
    #[must_use]
    pub fn queue(&self, naming: &Naming, key: &str) -> String {
        naming.partition_queue(&self.queue, self.partition(key))
    }

    /// Returns the address for messages with this key.
    #[must_use]
    pub fn address(&self, naming: &Naming, key: &str) -> Address {
        Address::queue(self.queue(naming, key))
    }

    /// Returns the names of all queues, by partition.
    pub fn queues(&self, naming: &Naming) -> impl Iterator<Item = String> {
        (0..self.count.get()).map(|number| naming.partition_queue(&self.queue, number))
    }

    /// Returns the topology for the consumers: durable queues with a single active consumer and a dead-letter queue.
    #[must_use]
    pub fn topology(&self, naming: &Naming) -> Topology {
        self.queues(naming).fold(Topology::new(), |topology, name| {
            // Programs declare it themselves, so its arguments must stay those of existing queues.
            let route = dead_letter_route(naming, &name);
            let queue =
                Queue::durable(name.clone()).with_dead_letter(route).single_active_consumer();
            topology.and(dead_letter_topology(naming, &name)).queue(queue)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn partition(key: &str, count: u32) -> u32 {
        Partitioner::new("q", count).unwrap().partition(key)
    }

    proptest! {
        #[test]
        fn a_key_stays_or_moves_to_a_new_queue(key in ".{0,40}", count in 1..1_024_u32) {
            let (before, after) = (partition(&key, count), partition(&key, count + 1));
            prop_assert!(before < count);
            if before != after {
                prop_assert_eq!(after, count);
            }
        }
    }

    #[test]
    fn distributes_keys_evenly_and_moves_few() {
        let keys: Vec<_> = (0..20_000).map(|number| format!("customer-{number}")).collect();
        let mut sizes = [0_u32; 8];
        for key in &keys {
            sizes[partition(key, 8) as usize] += 1;
        }
        assert!(sizes.iter().all(|size| (2_300..2_700).contains(size)), "{sizes:?}");
        let moved = keys.iter().filter(|key| partition(key, 8) != partition(key, 10)).count();
        assert!((3_700..4_300).contains(&moved), "{moved} of 20,000 moved, a fifth is 4,000");
    }

    #[test]
    fn rejects_zero_partitions() {
        assert!(Partitioner::new("q", 0).is_err());
        assert!(Partitioner::new("q", 1_025).is_err());
        assert!(serde_json::from_str::<Partitioner>(r#"{"queue":"q","count":0}"#).is_err());
    }
}

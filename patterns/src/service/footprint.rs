//! What a service needs of the limits of RabbitMQ.

use std::{collections::BTreeSet, fmt};

use postrider_core::{Overflow, Queue, Topology};

use super::ServicePlan;
use crate::{message::status_queue, rpc::MAX_WAITING};

/// Three consumers: of the shared temporary queue, of the lease, and of the queue that counts instances. One channel each for
/// requests and for publishing, and over AMQP 1.0 one that looks for exchanges.
const BASIC_CHANNELS: usize = 6;

/// The most that a service has on RabbitMQ while it is idle, without its clients and delay queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Footprint {
    /// The queues that its instances share.
    pub queues: usize,
    /// The exchanges that its instances share, some also with other services.
    pub exchanges: usize,
    /// The further queues of each instance.
    pub instance_queues: usize,
    /// The further exchanges of each instance.
    pub instance_exchanges: usize,
    /// The channels of each instance, or its sessions over AMQP 1.0.
    pub instance_channels: usize,
}

impl ServicePlan {
    /// Returns what the service needs of the limits of RabbitMQ.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let Topology { queues, exchanges, .. } = self.topology();
        let consumed: BTreeSet<_> =
            self.parts.iter().flat_map(|it| &it.queues).map(String::as_str).collect();
        let count = |is_counted: &dyn Fn(&Queue) -> bool| {
            queues
                .iter()
                .filter(|it| is_counted(it))
                .map(|it| &it.name)
                .collect::<BTreeSet<_>>()
                .len()
        };
        let limited = count(&|it| {
            it.exclusive
                && it.overflow == Overflow::RejectPublish
                && it.max_length != Some(MAX_WAITING)
        });
        let temporary = 1 + limited + count(&|it| it.exclusive && consumed.contains(&*it.name));
        let statuses = count(&|it| consumed.iter().any(|queue| status_queue(queue) == it.name));
        Footprint {
            queues: count(&|it| !it.exclusive),
            exchanges: exchanges.iter().map(|it| &it.name).collect::<BTreeSet<_>>().len(),
            // The lease.
            instance_queues: temporary + 1,
            instance_exchanges: 2 * temporary,
            instance_channels: BASIC_CHANNELS + consumed.len() + limited + statuses,
        }
    }
}

impl fmt::Display for Footprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queues, exchanges, instance_queues, instance_exchanges, instance_channels } =
            self;
        writeln!(
            f,
            "footprint on RabbitMQ, where the parts of an instance share one control queue"
        )?;
        writeln!(f, "  service      queues {queues}, exchanges {exchanges}")?;
        writeln!(
            f,
            "  instance     queues {instance_queues}, exchanges {instance_exchanges}, idle channels {instance_channels}"
        )
    }
}

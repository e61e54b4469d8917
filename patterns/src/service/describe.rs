//! Takes the snapshot of a service.

use super::{
    health::ServiceMonitor,
    snapshot::{PartSnapshot, QueueSnapshot, ServiceSnapshot},
};

impl ServiceMonitor {
    /// Returns what the service does and how it is doing, without I/O.
    #[must_use]
    pub fn snapshot(&self) -> ServiceSnapshot {
        let health = self.health();
        let parts = health.parts.iter().map(|part| PartSnapshot {
            name: part.part.clone(),
            queues: vec![QueueSnapshot {
                name: part.queue.clone(),
                unsettled: part.unsettled,
                ..QueueSnapshot::default()
            }],
            ..PartSnapshot::default()
        });
        ServiceSnapshot {
            version: ServiceSnapshot::VERSION,
            service: self.service().to_owned(),
            live: health.is_live(),
            ready: health.is_ready(),
            parts: parts.collect(),
            ..ServiceSnapshot::default()
        }
    }
}

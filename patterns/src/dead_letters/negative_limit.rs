//! Protects dead letters in existing queues with the delivery limit -1 on RabbitMQ 3.

use postrider_core::{Difference, Error, ErrorKind, Overflow, Queue, Result, Topology};

use super::DeadLetters;

impl DeadLetters {
    /// Fails if the broker would drop the dead letters that a reader releases.
    pub(super) async fn refuse_negative_limit(&self) -> Result<()> {
        if !self.transport.capabilities().drops_at_negative_limit {
            return Ok(());
        }
        // The broker reveals an argument only as the first difference from a declaration. It compares
        // the size before the delivery limit, and the service may have chosen any size.
        let probe = Queue::durable(self.queue.clone()).with_delivery_limit(1);
        let mut difference = self.difference_from(probe.clone()).await?;
        let size = difference.as_ref().filter(|it| it.argument == "max_length_bytes");
        if let Some(bytes) = size.and_then(|it| it.found.parse().ok()) {
            let probe = probe.with_max_length_bytes(bytes).with_overflow(Overflow::RejectPublish);
            difference = self.difference_from(probe).await?;
        }
        if difference.is_some_and(|it| it.argument == "delivery_limit" && it.found == "-1") {
            let why = "reading would delete the dead letters, because the queue has the delivery limit -1 \
                       on RabbitMQ 3; empty it with a shovel, and only then replace it";
            let error = Error::new(ErrorKind::Unsupported, "dead letters", why);
            return Err(error.with_context("queue", self.queue.clone()));
        }
        Ok(())
    }

    async fn difference_from(&self, queue: Queue) -> Result<Option<Difference>> {
        let plan = self.transport.plan(&Topology::new().queue(queue)).await?;
        Ok(plan.differences().next().map(|(_, difference)| difference.clone()))
    }
}

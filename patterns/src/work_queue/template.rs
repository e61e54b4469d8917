//! A task that is encoded once, and submitted at each tick of a schedule by a process that need not know its type.

use chrono::{DateTime, Utc};
use postrider_core::{Address, Envelope, Result};
use serde::Serialize;

use super::{SubmitOptions, Task, WorkQueue, expiry::set_ready_at};
use crate::{error::PublishError, io::protect_delay, message::headers, store::Changes};

impl WorkQueue {
    pub(crate) fn template<T: Task>(
        &self,
        task: &T,
        options: &SubmitOptions,
    ) -> Result<Envelope, PublishError> {
        let (_id, envelope) = self.inner.envelope(task, options)?;
        envelope.check("submit", self.inner.transport.capabilities())?;
        Ok(envelope)
    }

    /// As [`template`](Self::template), for a queue and a type that are known only at run time.
    pub(crate) fn named_template(
        &self,
        (queue, task_type): (&str, &str),
        params: &impl Serialize,
        options: &SubmitOptions,
    ) -> Result<Envelope, PublishError> {
        let (_id, envelope) =
            self.inner.named_envelope(None, queue, task_type.to_owned().into(), params, options)?;
        envelope.check("submit", self.inner.transport.capabilities())?;
        Ok(envelope)
    }

    /// Returns the changes that submit a copy of `template` to the queue `name`.
    pub(crate) fn outbox_of_template(
        &self,
        name: &str,
        template: &Envelope,
        id: String,
        tick: DateTime<Utc>,
    ) -> Result<Changes> {
        // The schedule may have been given to a tenant with another prefix.
        let (clock, queue) = (&self.inner.clock, self.inner.naming.task_queue(name));
        let mut message = template.message.clone().with_timestamp(clock.timestamp());
        if message.correlation_id == message.message_id {
            message.correlation_id = Some(id.clone().into());
        }
        // A stored template can name the status queue of another tenant.
        message.reply_to = None;
        message.headers.remove(headers::OWN_CLOCK);
        message.headers.remove(headers::UNIQUE_CHAIN);
        message.headers.set(headers::TICK, tick.timestamp_millis());
        if !template.delay.is_zero() {
            set_ready_at(&mut message, clock.timestamp_after(template.delay));
        }
        if let Some(ttl) = message.ttl {
            let end = clock.timestamp_after(template.delay.saturating_add(ttl));
            message.headers.set(headers::EXPIRES_AT, end.timestamp_millis());
        }
        let envelope = Envelope::new(Address::queue(queue), message.with_message_id(id));
        let broker = self.inner.transport.capabilities();
        self.inner.to_outbox(protect_delay(envelope.after(template.delay), broker))
    }
}

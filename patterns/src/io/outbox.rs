//! Messages on their way through an outbox.

use async_trait::async_trait;
use postrider_core::{
    Confirm, Env, Envelope, Error, ErrorKind, HeaderValue, Publisher, Result, Transport,
    connection::send_batch,
};

use super::protect_delay;
use crate::store::{Changes, Tenant};

/// When the delay of a stored message ends. A header, so that every store keeps it and older relays ignore it.
const DUE: &str = "postrider-outbox-due";

/// Stored messages can have it.
const IN_MEMORY: &str = "postrider-outbox-in-memory";

/// Marks an event whose publisher has not declared the exchange, so that the relay does.
pub(crate) const UNDECLARED: &str = "postrider-outbox-undeclared";

/// Stands for the publisher of a client that only fills the outbox.
#[derive(Debug)]
pub(crate) struct OutboxOnly;

#[async_trait]
impl Publisher for OutboxOnly {
    async fn send(&self, _envelope: Envelope) -> Result<Confirm> {
        Err(Error::new(ErrorKind::Unsupported, "publish", "this client only fills the outbox"))
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        send_batch(envelopes, |envelope| self.send(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        Ok(())
    }
}

/// Returns changes that publish a message on `transport` after their commit. `clock` is the one that the relay has.
///
/// # Errors
///
/// Those of [`Envelope::check`], because the relay could only set such a message aside.
pub(crate) fn to_outbox(
    transport: &dyn Transport,
    clock: &Env,
    tenant: &Tenant,
    key: impl Into<String>,
    envelope: Envelope,
) -> Result<Changes> {
    Ok(Changes::new().publish(key, for_outbox(transport, clock, envelope)?).for_tenant(tenant))
}

/// Checks a message, and adds the headers of the outbox.
pub(crate) fn for_outbox(
    transport: &dyn Transport,
    clock: &Env,
    mut envelope: Envelope,
) -> Result<Envelope> {
    if !envelope.delay.is_zero() {
        let due = clock.timestamp_after(envelope.delay);
        envelope.message.headers.set(DUE, HeaderValue::Timestamp(due));
    }
    envelope.check("commit", transport.capabilities())?;

    Ok(envelope)
}

/// Removes the headers of the outbox, and shortens the delay by the time that it has waited.
pub(crate) fn from_outbox(mut envelope: Envelope, env: &Env) -> Envelope {
    envelope.message.headers.remove(IN_MEMORY);
    envelope.message.headers.remove(UNDECLARED);
    if let Some(HeaderValue::Timestamp(due)) = envelope.message.headers.remove(DUE) {
        // The clock of this process may be behind that of the writer.
        envelope.delay = (due - env.timestamp()).to_std().unwrap_or_default().min(envelope.delay);
    }

    envelope
}

/// Returns a message of the outbox as a relay publishes it on `transport`.
pub(crate) fn to_broker(envelope: Envelope, env: &Env, transport: &dyn Transport) -> Envelope {
    // Such a message has passed the check of `for_outbox`, though perhaps for another broker.
    let was_checked = envelope.message.headers.get(DUE).is_some();
    let envelope = from_outbox(envelope, env);
    if was_checked && envelope.message.ttl.is_some() {
        protect_delay(envelope, transport.capabilities())
    } else {
        envelope
    }
}

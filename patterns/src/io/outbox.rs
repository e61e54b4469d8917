//! Messages on their way through an outbox.

use postrider_core::{Env, Envelope, HeaderValue, Result, Transport};

use crate::store::{Changes, IN_MEMORY_HEADER, Origin, Tenant};

/// When the delay of a stored message ends. A header, so that every store keeps it and older relays ignore it.
const DUE: &str = "postrider-outbox-due";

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
    mut envelope: Envelope,
) -> Result<Changes> {
    if !envelope.delay.is_zero() {
        let due = clock.timestamp_after(envelope.delay);
        envelope.message.headers.set(DUE, HeaderValue::Timestamp(due));
    }
    envelope.check("commit", transport.capabilities())?;
    if Origin::of(transport) == Origin::Memory {
        envelope.message.headers.set(IN_MEMORY_HEADER, true);
    }
    Ok(Changes::new().publish(key, envelope).for_tenant(tenant))
}

/// Removes the headers of the outbox, and shortens the delay by the time that it has waited.
pub(crate) fn from_outbox(mut envelope: Envelope, env: &Env) -> Envelope {
    envelope.message.headers.remove(IN_MEMORY_HEADER);
    if let Some(HeaderValue::Timestamp(due)) = envelope.message.headers.remove(DUE) {
        // The clock of this process may be behind that of the writer.
        envelope.delay = (due - env.timestamp()).to_std().unwrap_or_default().min(envelope.delay);
    }

    envelope
}

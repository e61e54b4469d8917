//! Hands a command to a server in the process of its sender, and returns the reply without the broker.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use postrider_core::{
    Confirm, Envelope, Escaped, Publisher, PublisherExt, Result, Transport, Verdict,
};

use super::{Request, withdraw::Withdraw};
use crate::consumer::Pass;

type Caller = Arc<dyn Fn(&Arc<Envelope>) + Send + Sync>;

tokio::task_local! {
    /// Receives the reply to the command that this task handles.
    static CALLER: Caller;
}

/// Passes a reply to a caller in this process. Otherwise returns it.
pub(super) fn reply(envelope: Envelope) -> Option<Envelope> {
    let Ok(caller) = CALLER.try_get() else { return Some(envelope) };
    caller(&Arc::new(envelope));
    None
}

/// The innermost publisher of commands, so that middleware sees no difference.
pub(super) struct Shortcut {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) broker: Arc<dyn Publisher>,
    pub(super) caller: Caller,
}

impl fmt::Debug for Shortcut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shortcut").field(&self.broker).finish()
    }
}

#[async_trait]
impl Publisher for Shortcut {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        let is_command = envelope.message.message_type.as_deref() != Some(Withdraw::METHOD);
        let pass = (is_command && envelope.delay.is_zero())
            .then(|| Pass::to(&*self.transport, &envelope.address));
        let Some(pass) = pass.flatten() else { return self.broker.send(envelope).await };
        envelope.check("publish", self.transport.capabilities())?;
        let (envelope, caller) = (Arc::new(envelope), Arc::clone(&self.caller));
        let broker = Arc::clone(&self.broker);
        pass.hand(Arc::clone(&envelope), None, |handling| async move {
            // The server stops, or has not published the result. As from a queue, the command goes to the next one.
            if !CALLER.scope(caller, handling).await
                && let Err(error) = broker.publish(Arc::unwrap_or_clone(envelope)).await
            {
                tracing::warn!(error = %Escaped(&error), "released command not queued");
            }
        });
        Ok(Confirm::ready(Verdict::Accepted))
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        self.broker.send_batch(envelopes).await
    }

    async fn flush(&self) -> Result<()> {
        self.broker.flush().await
    }
}

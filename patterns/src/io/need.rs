use postrider_core::{Capabilities, Error, ErrorKind, Result};

/// A feature of the broker without which a pattern would lose messages, or fail after its start.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    Bindings,
    TemporaryQueues,
    QueueCounts,
}

impl Need {
    /// Logs what [`check`](Self::check) would return, for a pattern that earlier releases start without the feature.
    pub(crate) fn warn(self, capabilities: &Capabilities, pattern: &str) {
        if let Err(error) = self.check(capabilities, pattern) {
            tracing::warn!(reason = error.message(), "messages can be lost without an error");
        }
    }

    /// Fails with [`ErrorKind::Unsupported`] if the broker lacks the feature. `pattern` is the subject of the message.
    pub(crate) fn check(self, capabilities: &Capabilities, pattern: &str) -> Result<()> {
        let lack = match self {
            Self::Bindings if !capabilities.has_bindings() => {
                "bindings, which this connection can neither declare nor check; create them with the \
                 broker's tools and add `bindings=trusted` to the URL, or"
            }
            Self::TemporaryQueues if !capabilities.topology => {
                "temporary queues, which this connection cannot declare;"
            }
            Self::QueueCounts if !capabilities.topology => {
                "the number of messages in a queue, which this connection cannot read;"
            }
            _ => return Ok(()),
        };
        let why = format!("{pattern} needs {lack} use RabbitMQ 4, or RabbitMQ 3 over AMQP 0.9.1");
        Err(Error::new(ErrorKind::Unsupported, "start", why))
    }
}

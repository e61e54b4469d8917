use bytes::Bytes;
use postrider_core::{Address, Env, Envelope, Message, Result};
use serde::{Deserialize, Serialize};

use crate::{codec::Codec, store::Changes};

/// Where a client receives the report of a saga.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplyAddress {
    queue: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    correlation_id: Option<String>,
}

impl ReplyAddress {
    /// Returns `None` if the client expects no reply.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) if no message can be sent to the address.
    pub(crate) fn of(request: &Message) -> Result<Option<Self>> {
        let Some(queue) = request.reply_to.as_deref().filter(|queue| !queue.is_empty()) else {
            return Ok(None);
        };
        let correlation_id = request.correlation_id.as_deref().map(str::to_owned);
        let reply = Self { queue: queue.to_owned(), correlation_id };
        let envelope = reply.envelope(Message::new(""));
        envelope.address.check("reply")?;
        envelope.message.check("reply")?;
        Ok(Some(reply))
    }

    /// Adds a reply to the outbox. Replies to one client are published in order, and do not wait for other clients.
    pub(crate) fn send(&self, env: &Env, body: Bytes, changes: Changes) -> Changes {
        let reply = Message::new(body)
            .with_content_type(Codec::Json.content_type())
            .with_message_id(env.new_id().to_string())
            .with_timestamp(env.timestamp());
        changes.publish(self.queue.clone(), self.envelope(reply))
    }

    fn envelope(&self, mut reply: Message) -> Envelope {
        reply.correlation_id = self.correlation_id.clone().map(Into::into);
        // Through the default exchange, the outbox drops the reply if the queue is missing.
        Envelope::new(Address::exchange("", self.queue.clone()), reply)
    }
}

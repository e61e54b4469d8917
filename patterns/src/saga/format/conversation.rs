//! Lets the messages of a saga continue the conversation of its starter.

use std::sync::Arc;

use postrider_core::{Address, DeliveryInfo, Env, Envelope, Message};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::info::SagaInfo;
use crate::{
    consumer::Context,
    message::{headers, normal_tag},
};

/// What a saga takes over from the code that starts it. Children and later runs keep it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Conversation {
    /// `None`: the saga begins a conversation, which has the ID of its first run.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// For its commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<Value>,
}

impl Conversation {
    pub(crate) fn of(handler: Option<&Context>, metadata: Option<Arc<Value>>) -> Self {
        let id = handler.and_then(Context::conversation_id).map(str::to_owned);
        Self { id, metadata: metadata.map(Arc::unwrap_or_clone) }
    }

    /// For a saga that the signal of another one starts. It gets no metadata, because it may serve others too.
    pub(crate) const fn with_id(id: String) -> Self {
        Self { id: Some(id), metadata: None }
    }

    pub(crate) fn is_new(&self) -> bool {
        *self == Self::default()
    }
}

impl SagaInfo {
    /// Returns the [conversation](Context::conversation_id) of its steps and undos. It is that of the handler that has started the saga, if any.
    #[must_use]
    pub fn conversation_id(&self) -> String {
        let id = self.conversation.as_ref().and_then(|it| it.id.clone());
        id.unwrap_or_else(|| self.run_id().to_string())
    }

    pub(crate) fn metadata(&self) -> Option<&Value> {
        self.conversation.as_ref()?.metadata.as_ref()
    }

    /// Returns the conversation for a child, a restart or the next run.
    pub(crate) fn continued_conversation(&self) -> Conversation {
        Conversation { id: Some(self.conversation_id()), metadata: self.metadata().cloned() }
    }

    /// Returns the saga as the cause of what it sends. `key` stands for the ID of a message.
    pub(crate) fn cause(&self, key: String, env: &Env) -> Context {
        let message = Message::new("")
            .with_message_id(key)
            .with_type(self.name.clone())
            .with_correlation_id(self.conversation_id())
            .with_header(headers::SAGA_ID, self.id.clone());
        let message = self
            .tag
            .iter()
            .fold(message, |it, tag| it.with_header(headers::TAG, normal_tag(tag).into_owned()));
        let envelope = Arc::new(Envelope::new(Address::queue("sagas"), message));
        Context::new(
            envelope,
            DeliveryInfo::first("sagas".into()),
            env.clone(),
            &CancellationToken::new(),
        )
    }
}

use std::sync::Arc;

use postrider_core::{HeaderValue, Result, Transport};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    codec::{Codec, Limits},
    consumer::{Context, Outgoing},
    error::{HandlerError, RpcError},
    message::headers,
    rpc::{Bus, CallOptions, CommandBody, Request, RpcClient, RpcServer},
};

/// Sends commands to the services that handle them. Clones share one reply queue.
///
/// If the outcome of an [idempotent](Request::IDEMPOTENT) command is unknown, it is sent again until the timeout, with the
/// same ID.
#[derive(Debug, Clone)]
pub struct CommandBus {
    client: RpcClient,
}

impl CommandBus {
    /// Creates a command bus with the default options of an [`RpcClient`]. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`RpcClientBuilder::connect`](crate::RpcClientBuilder::connect), and the errors of [`Transport::declare`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::with_client(RpcClient::new(transport).await?).await
    }

    /// Creates a command bus that uses the options and the reply queue of `client`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of [`Transport::declare`].
    pub async fn with_client(client: RpcClient) -> Result<Self> {
        client.declare_bus(Bus::Commands).await?;
        Ok(Self { client })
    }

    /// Sends a command to an aggregate, for example to the user `user-7`, and waits for the result.
    ///
    /// If the future is dropped, the command may still be handled.
    ///
    /// Prefer `Postrider::send`.
    ///
    /// # Errors
    ///
    /// [`RpcError`], with [`RpcError::Unavailable`] at once if no service handles commands of this type.
    pub async fn send<C: Request>(
        &self,
        aggregate_id: &str,
        command: &C,
    ) -> Result<C::Reply, RpcError> {
        self.send_with(aggregate_id, command, &(), CallOptions::default()).await
    }

    /// As [`send`](Self::send), with metadata and options. Handlers read the metadata from [`Command::metadata`].
    ///
    /// [`CallOptions::idempotency_key`] is the ID of the command. A command with the same ID is handled once, and later
    /// ones receive the recorded result. Default: a new ID.
    ///
    /// Prefer `Postrider::send_with` unless the command has metadata.
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send).
    pub async fn send_with<C: Request, M: Serialize + Sync>(
        &self,
        aggregate_id: &str,
        command: &C,
        metadata: &M,
        mut options: CallOptions,
    ) -> Result<C::Reply, RpcError> {
        options.idempotent.get_or_insert(C::IDEMPOTENT);
        if let Some(entity_type) = C::ENTITY_TYPE {
            options.headers.set(headers::ENTITY_TYPE, entity_type);
        }
        let options = options.with_version(C::PARAMS_VERSION);
        self.send_named(C::METHOD, aggregate_id, command, metadata, options).await
    }

    /// As [`send_with`](Self::send_with), but takes the type of the command at run time.
    ///
    /// Prefer `Postrider::send` if the command has a Rust type.
    ///
    /// # Errors
    ///
    /// As [`send_with`](Self::send_with).
    pub async fn send_named<C: Serialize + Sync, M: Serialize + Sync, R: DeserializeOwned>(
        &self,
        command_type: &str,
        aggregate_id: &str,
        command: &C,
        metadata: &M,
        options: CallOptions,
    ) -> Result<R, RpcError> {
        let body = |command_id, timestamp| CommandBody {
            command_id,
            command_type,
            aggregate_id,
            data: command,
            timestamp,
            metadata,
        };
        let mut options = options.with_input(command);
        let outgoing = options.derive_key(&(command_type, aggregate_id, command));
        let reply = self.client.call_bus(Bus::Commands, command_type, options, body).await?;
        outgoing.into_iter().for_each(Outgoing::finish);
        Ok(reply)
    }
}

impl RpcServer {
    /// Creates a server for commands, without methods. Each [`method`](Self::method) handles a type of commands.
    ///
    /// The results of commands are stored as the replies to idempotent requests: see
    /// [`idempotent_with`](Self::idempotent_with). They are also published to the exchange of the commands.
    pub fn commands(service: impl Into<String>) -> Self {
        Self::with_bus(service.into(), Some(Bus::Commands))
    }
}

/// The description of a command, from [`Context::command`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Command {
    /// Identifies the command. It stays the same if the command is repeated.
    #[serde(rename = "command_id")]
    pub id: String,
    /// The aggregate that the command changes.
    pub aggregate_id: String,
    /// The metadata of the sender, or null.
    #[serde(default)]
    pub metadata: Value,
}

impl Context {
    /// Returns the ID, the aggregate and the metadata of the command that a handler receives.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorClass::Invalid) if the message is not a command of an aggregate.
    pub fn command(&self) -> Result<Command, HandlerError> {
        let message = self.message();
        if let Some(aggregate_id) =
            message.headers.get(headers::AGGREGATE_ID).and_then(HeaderValue::as_text)
        {
            let (id, aggregate_id) = (
                message.message_id.as_deref().unwrap_or_default().to_owned(),
                aggregate_id.to_owned(),
            );
            let metadata = match message.headers.get(headers::METADATA) {
                Some(header) => Codec::decode(
                    Some(Codec::Json.content_type()),
                    header.as_text().unwrap_or_default().as_bytes(),
                )
                .map_err(|error| HandlerError::undecodable(&error))?,
                None => Value::Null,
            };
            return Ok(Command { id, aggregate_id, metadata });
        }
        // The server has checked the size.
        let limits = Limits::default().with_max_body_bytes(usize::MAX);
        Codec::decode_within(message.content_type.as_deref(), &message.body, limits)
            .map_err(|error| HandlerError::undecodable(&error))
    }
}

use std::{sync::Arc, time::Duration};

use clap::Args;
use postrider::{
    CallOptions, Codec, Naming, RpcClient, Transport,
    codec::ReadableBody,
    cqrs::{CommandBus, QueryBus},
    routing::Value,
};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::value::RawValue;

use super::{json_input, output, services::Services};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    services: Services,
    /// Name of the service
    service: String,
    /// The method, or the type of the command or query
    method: String,
    /// The parameters: JSON, @FILE, or - for the standard input
    #[arg(default_value = "null", allow_negative_numbers = true)]
    json: String,
    /// Send a command
    #[arg(long, conflicts_with = "query")]
    command: bool,
    /// ID of the aggregate that the command changes
    #[arg(long, value_name = "ID", requires = "command")]
    aggregate: Option<String>,
    /// Send a query
    #[arg(long)]
    query: bool,
    /// Idempotency key, with which the call can be repeated safely
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// How long to wait for the reply
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
}

struct Reply(ReadableBody);

/// A server of another system may reply in MessagePack, whatever the request was.
impl<'de> Deserialize<'de> for Reply {
    fn deserialize<D: Deserializer<'de>>(from: D) -> std::result::Result<Self, D::Error> {
        Ok(Self(if from.is_human_readable() {
            ReadableBody::new(None, Box::<RawValue>::deserialize(from)?.get().as_bytes())
        } else {
            let codec = Codec::MessagePack;
            let body = codec.encode(&Value::deserialize(from)?).map_err(D::Error::custom)?;
            ReadableBody::new(Some(codec.content_type()), &body)
        }))
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments { services, service, method, json, command, aggregate, query, .. } = arguments;
    let params = json_input::read(&json)?;
    let mut options = CallOptions::default().with_timeout(Duration::from_secs(arguments.timeout));
    options.idempotency_key = arguments.idempotency_key;
    let call = async |transport: &Arc<dyn Transport>, naming: &Naming| {
        check_kind(
            transport,
            naming,
            (&service, &method),
            usize::from(command) + 2 * usize::from(query),
        )
        .await?;
        // The name is part of the idempotency key.
        let client = RpcClient::builder(transport).name("postrider").connect().await?;
        let Reply(reply) = if command {
            let (bus, aggregate) =
                (CommandBus::with_client(client).await?, aggregate.unwrap_or_default());
            bus.send_named(&method, &aggregate, &params, &(), options).await?
        } else if query {
            QueryBus::with_client(client).await?.ask_named(&method, &params, options).await?
        } else {
            client.call_named(&service, &method, &params, options).await?
        };
        output::json(&reply)
    };
    services.with(call).await
}

/// Fails with advice if the service has no queue for this kind of request: 0 for calls, 1 for commands, 2 for queries.
async fn check_kind(
    transport: &Arc<dyn Transport>,
    naming: &Naming,
    (service, method): (&str, &str),
    kind: usize,
) -> Result<()> {
    let kinds = [
        (naming.rpc_queue(service), "It handles calls: use neither --command nor --query"),
        (naming.command_queue(service, method), "It handles commands: add --command"),
        (naming.query_queue(service), "It handles queries: add --query"),
    ];
    // Other errors are left to the call, which needs fewer permissions, and finds standby queues.
    let Ok(None) = transport.queue_info(&kinds[kind].0).await else { return Ok(()) };
    let mut advice = Vec::new();
    for (queue, hint) in &kinds {
        if let Ok(Some(_)) = transport.queue_info(queue).await {
            advice.push(*hint);
        }
    }
    if advice.is_empty() {
        advice.push("Check its name and --prefix, and that it is running");
    }
    let (queue, advice) = (&kinds[kind].0, advice.join(". "));
    Err(format!("the service '{service}' has no queue '{queue}'. {advice}").into())
}

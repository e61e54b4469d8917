//! The buses of commands and queries, and the cache of queries.

use std::sync::Arc;

use postrider::{
    CommandBus, Error, QueryBus, QueryCache, RpcClient, RpcError, RpcServer, Store, Transport,
    cqrs, prelude::*,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::yields;
use crate::support::Handled;

#[derive(Serialize, Deserialize, Command)]
#[command("pay", reply = u32)]
struct Pay;

#[derive(Serialize, Deserialize, Query)]
#[query("balance", reply = u32)]
struct Balance;

fn connect(transport: &Arc<dyn Transport>, client: fn() -> RpcClient) -> [RpcServer; 2] {
    yields::<Result<CommandBus, Error>>(CommandBus::new(transport));
    yields::<Result<CommandBus, Error>>(CommandBus::with_client(client()));
    yields::<Result<QueryBus, Error>>(QueryBus::new(transport));
    yields::<Result<QueryBus, Error>>(QueryBus::with_client(client()));
    [RpcServer::commands("bank"), RpcServer::queries("bank")]
}

fn send(commands: &CommandBus, queries: &QueryBus, id: &str, options: fn() -> CallOptions) {
    type Reply = Result<u32, RpcError>;
    yields::<Reply>(commands.send(id, &Pay));
    yields::<Reply>(commands.send_with(id, &Pay, &"metadata", options()));
    yields::<Reply>(commands.send_named("pay", id, &7, &"metadata", options()));
    yields::<Reply>(queries.ask(&Balance));
    yields::<Reply>(queries.ask_with(&Balance, options()));
    yields::<Reply>(queries.ask_named("balance", &7, options()));
}

fn command(context: &Context) -> Handled<(String, String, Value)> {
    context.command().map(|it: cqrs::Command| (it.id, it.aggregate_id, it.metadata))
}

fn cache(store: &Arc<dyn Store>, cache: QueryCache, context: &Context, streams: Vec<String>) {
    yields::<Result<QueryCache, Error>>(QueryCache::new(store));
    let cache: QueryCache = cache.with_max_age(Duration::ZERO);
    let load = |_: u64| async { Handled::Ok(7) };
    yields::<Handled<u32>>(cache.get(&Balance, ["account/7"], load));
    yields::<Handled<u32>>(cache.get_in(context, &Balance, streams, load));
}

//! Handlers that are plain functions with a state.

use std::sync::Arc;

use postrider_core::Message;
use postrider_patterns::{
    CommandBus, Context, HandlerError, QueryBus, Request, RpcClient, RpcServer, Saga, Sagas, Store,
    Subscription, store::InMemoryStore, with_state,
};
use serde::{Deserialize, Serialize};

use crate::support::{Created, Job, Log, Patterns, World, eventually, sorted, tests};

tests! {
    in_memory:
        handlers_of_all_patterns_share_a_state,
        handlers_are_called_as_functions;
}

type Calls = Log<String>;

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Request for Add {
    const METHOD: &'static str = "add";
    type Reply = ();
}

async fn add(calls: Calls, request: Add, context: Context) -> Result<(), HandlerError> {
    calls.push(format!("{} {}", context.queue(), request.0));
    Ok(())
}

async fn work(calls: Calls, job: Job, _: Context) -> Result<(), HandlerError> {
    calls.push(format!("task {}", job.number));
    Ok(())
}

async fn created(calls: Calls, event: Created, _: Context) -> Result<(), HandlerError> {
    calls.push(format!("event {}", event.order));
    Ok(())
}

async fn take_order(calls: Calls, saga: Saga, number: u64) -> Result<(), HandlerError> {
    calls.push(format!("{} {number}", saga.id()));
    Ok(())
}

async fn handlers_of_all_patterns_share_a_state(world: &World) {
    let (calls, transport) = (Calls::default(), world.transport().await);
    let mut running = Vec::new();
    for server in [RpcServer::new("rpc"), RpcServer::commands("a"), RpcServer::queries("a")] {
        running.push(server.method(with_state(&calls, add)).start(&transport).await.unwrap());
    }
    running.push(world.worker().on(with_state(&calls, work)).start(&transport).await.unwrap());
    let bus = world.bus(&transport).await;
    let subscription =
        Subscription::durable("a", "orders").unordered().on(with_state(&calls, created));
    running.push(bus.subscribe(subscription).await.unwrap());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let sagas = Sagas::new(&transport, &store).on("take_order", with_state(&calls, take_order));
    let sagas = sagas.start().await.unwrap();

    bus.publish(&Created { order: 1 }).await.unwrap();
    world.submit(&transport, [2]).await;
    RpcClient::new(&transport).await.unwrap().call("rpc", &Add(3)).await.unwrap();
    CommandBus::new(&transport).await.unwrap().send("user-1", &Add(4)).await.unwrap();
    QueryBus::new(&transport).await.unwrap().ask(&Add(5)).await.unwrap();
    sagas.run::<()>("take_order", "saga", &6).await.unwrap();
    let calls = eventually(|| calls.items(), |calls| calls.len() == 6).await;
    let expected = ["command_add 4", "event 1", "queries_a 5", "rpc_rpc 3", "saga 6", "task 2"];
    assert_eq!(sorted(calls), expected);
}

async fn handlers_are_called_as_functions(_: &World) {
    let calls = Calls::default();
    add(calls.clone(), Add(1), Context::for_test()).await.unwrap();
    assert_eq!(calls.items(), ["test 1"]);

    let message = Message::new("").with_message_id("7").with_header("tenant", "a");
    let context = Context::for_test_with(message, 3);
    assert_eq!((context.message_id(), context.attempt()), (Some("7"), 3));
    assert!(context.idempotency_key().is_some());
    // It records nothing, so the handler commits only its effects.
    assert!(context.completion().await.unwrap().reply(&1).unwrap().is_empty());
}

use std::{sync::Arc, time::Duration};

use futures_util::stream;
use postrider_core::{Address, Binding, ErrorKind, Message, Queue, Topology};
use postrider_patterns::{
    CallOptions, Context, ErrorClass, HandlerError, RpcError, RpcServer, Store, headers,
    store::{Expected, InMemoryStore, ItemChange, ItemQuery},
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    cqrs::{CreateOrder, CreateUser, command_bus, command_server, create, create_order},
    support::{
        Log, Patterns, SECOND, World, declare_queue, in_time, publish, receive, take, tests, text,
        wait_for_dead_letters,
    },
};

tests! {
    any_broker:
        each_service_receives_the_commands_that_it_handles,
        a_repeated_command_returns_the_recorded_result,
        a_command_without_a_handler_fails_at_once,
        results_are_published_for_all,
        errors_keep_their_class_and_code;
    in_memory:
        a_command_waits_for_the_restart_of_its_service,
        effects_are_committed_together_with_the_result,
        undecodable_commands_are_answered_and_dead_lettered,
        one_id_for_commands_to_two_aggregates_is_refused,
        rejects_invalid_servers;
}

async fn each_service_receives_the_commands_that_it_handles(world: &World) {
    let transport = world.transport().await;
    let users = command_server("users").method(|user: CreateUser, context: Context| async move {
        let command = context.command()?;
        let (id, by) = (command.aggregate_id, &command.metadata["by"]);
        Ok(format!("{} {id} {by} {}", user.name, command.id))
    });
    let _users = users.start(&transport).await.unwrap();
    let orders = command_server("orders").method(create_order);
    let _orders = orders.start(&transport).await.unwrap();

    let commands = command_bus(&world.transport().await).await;
    let (metadata, options) = (json!({"by": "till"}), CallOptions::default());
    let options = options.with_idempotency_key("command 1");
    let reply = commands.send_with("user-7", &create("Ann"), &metadata, options).await;
    assert_eq!(reply.unwrap(), r#"Ann user-7 "till" command 1"#);
    assert_eq!(commands.send("order-3", &CreateOrder { number: 3 }).await.unwrap(), 3);
    assert!(commands.send("user-8", &create("Bob")).await.unwrap().starts_with("Bob user-8 null "));
}

async fn a_repeated_command_returns_the_recorded_result(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let names = log.clone();
    let server = command_server("users").method(move |user: CreateUser, _| {
        names.push(user.name.clone());
        let number = names.len();
        async move {
            if user.name.is_empty() {
                return Err(HandlerError::rejected("NO_NAME", "the name is empty"));
            }
            Ok(format!("{} {number}", user.name))
        }
    });
    let server = server.start(&transport).await.unwrap();
    // A command belongs to no client.
    for round in 0..2 {
        let commands = command_bus(&transport).await;
        let send = async |id: &str, name: &str| {
            let options = CallOptions::default().with_idempotency_key(id);
            commands.send_with("user-7", &create(name), &(), options).await
        };
        assert_eq!(send("1", "Ann").await.unwrap(), "Ann 1");
        assert_eq!(send("2", "").await.unwrap_err().code(), "NO_NAME");
        assert_eq!((log.len(), server.stats().replayed), (2, 2 * round));
    }
}

async fn a_command_without_a_handler_fails_at_once(world: &World) {
    let transport = world.transport().await;
    let commands = command_bus(&transport).await;
    let fails = async || {
        let error = in_time(commands.send("user-7", &create("Ann"))).await.unwrap_err();
        assert!(matches!(error, RpcError::Unavailable { sent: false, .. }), "{error}");
        assert!(error.to_string().contains("no service handles 'create_user'"), "{error}");
    };
    fails().await;
    let orders = command_server("orders").method(create_order);
    let _orders = orders.start(&transport).await.unwrap();
    fails().await;
}

async fn results_are_published_for_all(world: &World) {
    let transport = world.transport().await;
    let server = command_server("orders").method(|order: CreateOrder, _| async move {
        if order.number == 0 { Err(HandlerError::invalid("no number")) } else { Ok(order.number) }
    });
    let _server = server.start(&transport).await.unwrap();
    let (exchange, results) = (world.naming().command_exchange(), world.name("command_results"));
    let binding = Binding::queue(exchange.clone(), results.clone(), "results.*");
    let topology = Topology::new().queue(Queue::durable(results.clone())).bind(binding);
    transport.declare(&topology).await.unwrap();
    for (number, key) in [(7, "results.true"), (0, "results.false")] {
        let command = json!({
            "command_id": number.to_string(), "command_type": "create_order", "data": {"number": number},
        });
        // Without a reply address.
        let message = Message::new(command.to_string()).with_correlation_id("call-1");
        publish(&*transport, Address::exchange(exchange.clone(), "commands.create_order"), message)
            .await;
        let delivery = receive(&*transport, &results).await;
        assert_eq!(delivery.envelope().address.routing_key(), key);
        let result = delivery.message();
        assert_eq!(result.correlation_id.as_deref(), Some("call-1"));
        assert!(result.durable);
        let body: Value = serde_json::from_slice(&result.body).unwrap();
        assert_eq!(body["success"], number > 0);
        delivery.ack();
    }
}

async fn errors_keep_their_class_and_code(world: &World) {
    let transport = world.transport().await;
    let server = command_server("orders").method(|order: CreateOrder, _| async move {
        Err(match order.number {
            1 => HandlerError::rejected("OUT_OF_STOCK", "none are left"),
            2 => HandlerError::throttled("later", SECOND),
            _ => HandlerError::internal("password is hunter2"),
        })
    });
    let _server = server.start(&transport).await.unwrap();
    let commands = command_bus(&transport).await;
    let error = async |number| commands.send("order", &CreateOrder { number }).await.unwrap_err();
    let rejected = error(1).await;
    assert_eq!((rejected.class(), rejected.code()), (ErrorClass::Rejected, "OUT_OF_STOCK"));
    assert_eq!(rejected.to_string(), "rejected, OUT_OF_STOCK: none are left");
    let throttled = error(2).await;
    assert_eq!((throttled.class(), throttled.retry_after()), (ErrorClass::Throttled, Some(SECOND)));
    let internal = error(3).await;
    assert_eq!(internal.class(), ErrorClass::Internal);
    assert!(!internal.to_string().contains("hunter2"), "{internal}");
}

async fn a_command_waits_for_the_restart_of_its_service(world: &World) {
    let transport = world.transport().await;
    let server = || command_server("orders").method(create_order);
    server().start(&transport).await.unwrap().stop(SECOND).await;
    let commands = command_bus(&transport).await;
    let restart = async {
        sleep(10 * SECOND).await;
        server().start(&transport).await.unwrap()
    };
    let order = CreateOrder { number: 7 };
    let (reply, _server) = tokio::join!(commands.send("order-7", &order), restart);
    assert_eq!(reply.unwrap(), 7);
}

async fn effects_are_committed_together_with_the_result(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let start = async || {
        let in_handler = Arc::clone(&store);
        let server = command_server("orders").idempotent_with(&store);
        let handler = move |order: CreateOrder, context: Context| {
            let store = Arc::clone(&in_handler);
            async move {
                let item = ItemChange::put("order", context.command()?.aggregate_id, "");
                let changes = context.completion().await?.reply(&order.number)?;
                store.commit(changes.item(item.expect(Expected::Absent))).await?;
                // The process crashes here.
                sleep(Duration::MAX).await;
                Ok(order.number)
            }
        };
        server.method(handler).start(&transport).await.unwrap()
    };
    let first = start().await;
    let commands = command_bus(&transport).await;
    let crash = async {
        in_time(async {
            while store.items(&ItemQuery::new("order", 1)).await.unwrap().is_empty() {
                sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        drop(first);
        start().await
    };
    let order = CreateOrder { number: 7 };
    let (reply, _second) = tokio::join!(commands.send("order-7", &order), crash);
    assert_eq!(reply.unwrap(), 7);
}

async fn undecodable_commands_are_answered_and_dead_lettered(world: &World) {
    let transport = world.transport().await;
    let server = command_server("orders").method(create_order);
    let _server = server.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let address = Address::exchange("command_bus", "commands.create_order");
    let message = Message::new(r#"{"command_type":"create_order"}"#).with_reply_to("replies");
    publish(&*transport, address, message).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(text(&reply, headers::ERROR_CODE), Some("UNDECODABLE"));
    let body: Value = serde_json::from_slice(&reply.body).unwrap();
    assert!(body["error"].as_str().unwrap().contains("command_id"), "{body}");
    let dead_letters = world.dead_letters(&transport, "command_create_order");
    wait_for_dead_letters(&dead_letters, 1).await;
}

async fn rejects_invalid_servers(world: &World) {
    let transport = world.transport().await;
    let handler = |(): (), _: Context| async { Ok(()) };
    let items = |(): (), _: Context| async { Ok(stream::empty::<Result<(), HandlerError>>()) };
    for (server, why) in [
        (RpcServer::commands("a"), "no methods"),
        (RpcServer::commands("a").method_named("create.*", handler), "contains '*'"),
        (RpcServer::queries("a").stream_method_named("list", items), "returns a stream"),
    ] {
        let error = server.start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(why), "{error}");
    }
}

async fn one_id_for_commands_to_two_aggregates_is_refused(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let server = RpcServer::commands("bank").idempotent_with(&store);
    let server = server.method_named("book", move |commits: bool, context: Context| {
        let store = Arc::clone(&store);
        async move {
            let reply = context.command()?.aggregate_id;
            if commits {
                store.commit(context.completion().await?.reply(&reply)?).await?;
            }
            Ok(reply)
        }
    });
    let _server = server.start(&transport).await.unwrap();
    let commands = command_bus(&transport).await;
    for commits in [false, true] {
        let send = async |aggregate| {
            let options = CallOptions::default().with_idempotency_key(commits.to_string());
            let reply: Result<String, _> =
                commands.send_named("book", aggregate, &commits, &(), options).await;
            reply.map_err(|error| error.class())
        };
        assert_eq!(send("ann").await, Ok("ann".to_owned()));
        assert_eq!(send("bob").await, Err(ErrorClass::Rejected));
        assert_eq!(send("ann").await, Ok("ann".to_owned()));
    }
}

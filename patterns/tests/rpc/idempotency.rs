use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Codec, Context, ErrorClass, HandlerError, InMemoryIdempotencyStore, RateLimit,
    RpcClient, RpcError, RpcServer, codes,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    rpc::{client, double, slow_server, start_server},
    support::{HOUR, Log, SECOND, World, tests, with_codec},
};

tests! {
    in_memory:
        withdrawn_request_is_not_handled_by_any_server,
        withdrawal_waits_for_the_running_handler,
        withdrawal_needs_a_common_store,
        definite_errors_are_stored_and_others_are_not,
        idempotent_call_continues_after_the_service_has_restarted,
        dynamic_parameters_and_replies_need_json;
}

/// A method that fails with an error of the given class, if any, and logs the idempotency keys of requests.
fn reserving_server(log: &Log<String>) -> RpcServer {
    let log = log.clone();
    RpcServer::new("inventory").method_named(
        "reserve",
        move |class: Option<ErrorClass>, context| {
            let context: Context = context;
            log.push(context.idempotency_key().unwrap().to_string());
            async move { class.map_or(Ok(()), |class| Err(HandlerError::new(class, ""))) }
        },
    )
}

async fn reserve(client: &RpcClient, key: &str, class: Option<ErrorClass>) -> Result<(), RpcError> {
    let options = CallOptions::default().with_idempotency_key(key);
    client.call_named("inventory", "reserve", &class, options).await
}

async fn withdraw(client: &RpcClient, key: &str) -> Result<bool, RpcError> {
    client.withdraw("inventory", "reserve", key, CallOptions::default()).await
}

async fn withdrawn_request_is_not_handled_by_any_server(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let store = Arc::new(InMemoryIdempotencyStore::default());
    let server = || reserving_server(&log).idempotency_store(store.clone());
    let client = client(&transport).await;
    let limit = RateLimit::new(1, HOUR).burst(3);
    let first = server().with(limit).start(&transport).await.unwrap();
    reserve(&client, "reserved", None).await.unwrap();
    for (key, class) in [
        ("refused", ErrorClass::Rejected),
        ("failed", ErrorClass::Transient),
        ("throttled", ErrorClass::Throttled),
    ] {
        assert_eq!(reserve(&client, key, Some(class)).await.unwrap_err().class(), class);
    }
    first.stop(SECOND).await;

    let _second = server().start(&transport).await.unwrap();
    for (key, was_handled, code) in [
        ("reserved", true, codes::WITHDRAWN),
        ("refused", false, "REJECTED"),
        // The handler may have done a part of its work.
        ("failed", true, codes::WITHDRAWN),
        ("throttled", false, codes::WITHDRAWN),
        ("never sent", false, codes::WITHDRAWN),
    ] {
        for _ in 0..2 {
            assert_eq!(withdraw(&client, key).await.unwrap(), was_handled, "{key}");
            let input = (key == "refused").then_some(ErrorClass::Rejected);
            let error = reserve(&client, key, input).await.unwrap_err();
            assert_eq!((error.class(), error.code()), (ErrorClass::Rejected, code), "{key}");
        }
    }
    assert_eq!(log.items().len(), 3);
}

async fn withdrawal_waits_for_the_running_handler(world: &World) {
    let transport = world.transport().await;
    let store = Arc::new(InMemoryIdempotencyStore::default());
    let _server = slow_server().idempotency_store(store).start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let options = CallOptions::default;
    let call = client.call_async_with("math", &double(2), options().with_idempotency_key("two"));
    sleep(SECOND / 4).await;
    let withdraw =
        |timeout| client.withdraw("math", "double", "two", options().with_timeout(timeout));
    let error = withdraw(SECOND / 4).await.unwrap_err();
    assert!(matches!(error, RpcError::TimedOut { .. }), "{error}");
    assert!(withdraw(SECOND).await.unwrap());
    let waited = transport.env().now() - start;
    assert!(waited >= SECOND && waited < SECOND + Duration::from_millis(200), "{waited:?}");
    assert_eq!(call.await.unwrap(), 4);
}

async fn withdrawal_needs_a_common_store(world: &World) {
    let transport = world.transport().await;
    let _server = reserving_server(&Log::default()).start(&transport).await.unwrap();
    let error = withdraw(&client(&transport).await, "1").await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unsupported);
    assert!(error.to_string().contains("idempotent_with"), "{error}");
}

async fn definite_errors_are_stored_and_others_are_not(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let _server = reserving_server(&log).start(&transport).await.unwrap();
    let client = client(&transport).await;
    for class in ErrorClass::ALL {
        let runs = log.items().len();
        let outcomes = [
            reserve(&client, class.as_str(), Some(class)).await,
            reserve(&client, class.as_str(), Some(class).filter(|it| !it.is_retryable())).await,
        ];
        let keys = log.items().split_off(runs);
        if class.is_retryable() {
            assert!(outcomes[1].is_ok(), "{class}");
            assert_eq!((keys.len(), &keys[0]), (2, &keys[1]));
        } else {
            let classes = outcomes.map(|outcome| outcome.unwrap_err().class());
            assert_eq!((classes, keys.len()), ([class; 2], 1));
        }
    }
}

async fn idempotent_call_continues_after_the_service_has_restarted(world: &World) {
    let transport = world.transport().await;
    let server = slow_server().start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let options = CallOptions::default().idempotent(true).with_timeout(300 * SECOND);
    let call = client.call_async_with("math", &double(2), options);
    sleep(SECOND / 4).await;
    server.stop(Duration::ZERO).await;
    // Longer than the queue of the service exists.
    sleep(100 * SECOND).await;
    let _server = start_server(&transport).await;
    assert_eq!(call.await.unwrap(), 4);
    assert!(transport.env().now() - start < 101 * SECOND);
}

/// A saga stores the parameters and replies of its steps as JSON.
async fn dynamic_parameters_and_replies_need_json(world: &World) {
    let transport: Arc<dyn Transport> = world.transport().await;
    let _server = RpcServer::new("echo")
        .method_named("numbers", |it: (f64, u64, i64), _| async move { Ok(it) })
        .method_named("single", |it: f32, _| async move { Ok(it) })
        .method_named("bytes", |it: Vec<u8>, _| async move { Ok(it) })
        .method_named("address", |it: Ipv4Addr, _| async move { Ok(it) })
        .method_named("map", |it: BTreeMap<u32, u32>, _| async move { Ok(it) })
        .start(&transport)
        .await
        .unwrap();
    for codec in [Codec::Json, Codec::MessagePack] {
        let client = RpcClient::new(&with_codec(&transport, codec)).await.unwrap();
        for (method, value, in_msgpack) in [
            ("numbers", json!([0.1, u64::MAX, i64::MIN]), true),
            ("bytes", json!([0, 255]), true),
            // In MessagePack, a reply of 32 bits has other decimals as 64 bits.
            ("single", json!(0.1), false),
            // MessagePack encodes the address as bytes, and the key as a number.
            ("address", json!("10.0.0.7"), false),
            ("map", json!({"7": 3}), false),
        ] {
            let options = CallOptions::default();
            let reply = client.call_named::<_, Value>("echo", method, &value, options).await;
            let is_same = reply.is_ok_and(|reply| reply == value);
            assert_eq!(is_same, codec == Codec::Json || in_msgpack, "{method} in {codec}");
        }
    }
}

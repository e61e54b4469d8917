use futures_util::{StreamExt, stream};
use postrider_core::{ErrorKind, ReplyMode};
use postrider_patterns::{
    CallOptions, Codec, ErrorClass, HandlerError, Limits, RpcClient, RpcError, RpcServer,
    StreamOptions,
};
use serde_json::Value;

use crate::{
    rpc::{client, double, slow_server, start_server},
    support::{SECOND, World, eventually, tests, with_codec},
};

tests! {
    in_memory:
        replies_in_either_codec,
        errors_have_class_and_code_but_no_internal_details,
        limits_the_number_of_calls_in_flight,
        reports_the_maximum_size_of_a_request,
        rejects_invalid_client_options;
    in_real_time:
        many_concurrent_calls_lose_and_leak_nothing;
}

async fn replies_in_either_codec(world: &World) {
    let transport = world.transport().await;
    let _server = start_server(&transport).await;
    for codec in [Codec::MessagePack, Codec::Json] {
        let client = RpcClient::new(&with_codec(&transport, codec)).await.unwrap();
        assert_eq!(client.call("math", &double(21)).await.unwrap(), 42);
        assert_eq!(client.stats().in_flight, 0);
    }
}

async fn many_concurrent_calls_lose_and_leak_nothing(world: &World) {
    const CALLS: u64 = 25_000;
    let (serving, calling) = (world.transport().await, world.transport().await);
    let server = RpcServer::new("math")
        .method(|request: crate::rpc::Double, _| async move { Ok(request.number * 2) })
        .method_named("reject", |number: u64, _| async move {
            Err::<(), _>(HandlerError::rejected("NO", number.to_string()))
        });
    let server = server.concurrency(64).start(&serving).await.unwrap();
    let client = client(&calling).await;
    let mut calls = stream::iter(0..CALLS)
        .map(|number| {
            let client = client.clone();
            async move {
                match number % 100 {
                    7 => {
                        let options = CallOptions::default();
                        let call = client.call_named::<_, ()>("math", "reject", &number, options);
                        let error = call.await.unwrap_err();
                        assert!(error.to_string().contains(&number.to_string()), "{error}");
                    }
                    13 => {
                        // Cancelled just after it was sent.
                        let call = client.call_async("math", &double(number));
                        tokio::task::yield_now().await;
                        drop(call);
                    }
                    _ => {
                        let reply = client.call("math", &double(number)).await;
                        assert_eq!(reply.unwrap(), number * 2);
                    }
                }
            }
        })
        .buffer_unordered(1_000);
    while calls.next().await.is_some() {}
    drop(calls);
    eventually(|| client.stats().in_flight, |calls| *calls == 0).await;
    server.stop(10 * SECOND).await;
    let info = calling.queue_info("rpc_math").await.unwrap().unwrap();
    assert_eq!((info.ready, info.unsettled, info.consumers), (0, Some(0), 0));
}

async fn errors_have_class_and_code_but_no_internal_details(world: &World) {
    let transport = world.transport().await;
    let _server = start_server(&transport).await;
    let client = client(&transport).await;
    for (method, class, code) in [
        ("halve", ErrorClass::Unsupported, "UNKNOWN_METHOD"),
        ("double", ErrorClass::Invalid, "INVALID_PARAMS"),
        ("reject", ErrorClass::Rejected, "TOO_ODD"),
        ("panic", ErrorClass::Internal, "PANIC"),
        ("fail", ErrorClass::Internal, "INTERNAL"),
    ] {
        let call = client.call_named::<_, Value>("math", method, &(), CallOptions::default());
        let error = call.await.unwrap_err();
        assert_eq!((error.class(), error.code()), (class, code));
        let text = error.to_string();
        assert!(!text.contains("secret") && !text.contains("hunter2"), "{text}");
        assert_eq!(text.contains("not this one"), method == "reject", "{text}");
    }
    assert_eq!(client.call("math", &double(1)).await.unwrap(), 2);
}

async fn limits_the_number_of_calls_in_flight(world: &World) {
    let transport = world.transport().await;
    let _server = slow_server().start(&transport).await.unwrap();
    let client = RpcClient::builder(&transport).max_in_flight(2).connect().await.unwrap();
    let calls = [1, 2, 3].map(|number| client.call_async("math", &double(number)));
    let [one, two, three] = calls;
    assert!(matches!(three.await, Err(RpcError::Throttled { .. })));
    assert_eq!((one.await.unwrap(), two.await.unwrap()), (2, 4));
    assert_eq!(client.stats().in_flight, 0);
}

async fn reports_the_maximum_size_of_a_request(world: &World) {
    let transport = world.transport().await;
    let _server = start_server(&transport).await;
    let limits = Limits::default().with_max_body_bytes(usize::MAX);
    let client = client(&world.defaults().limits(limits).on(&transport)).await;
    let max = transport.capabilities().max_message_size.unwrap();
    let large = "x".repeat(usize::try_from(max).unwrap());
    let call = client.call_named::<_, ()>("math", "double", &large, CallOptions::default());
    let error = call.await.unwrap_err();
    assert!(matches!(error, RpcError::TooLarge { .. }), "{error:?}");
    assert_eq!(error.class(), ErrorClass::Invalid);
    assert!(error.to_string().contains(&max.to_string()), "{error}");
    assert_eq!(client.stats().in_flight, 0);
}

async fn rejects_invalid_client_options(world: &World) {
    let transport = world.transport().await;
    let builder = || RpcClient::builder(&transport);
    let no_bytes = Limits::default().with_max_body_bytes(0);
    let no_bytes = world.defaults().limits(no_bytes).on(&transport);
    for (builder, kind) in [
        (builder().max_in_flight(0), ErrorKind::Invalid),
        (builder().timeout(std::time::Duration::ZERO), ErrorKind::Invalid),
        (RpcClient::builder(&no_bytes), ErrorKind::Invalid),
        (builder().reply_mode(ReplyMode::Direct), ErrorKind::Unsupported),
    ] {
        assert_eq!(builder.connect().await.unwrap_err().kind(), kind);
    }
    let _server = start_server(&transport).await;
    let client = client(&transport).await;
    let options = StreamOptions::default().with_idle_timeout(std::time::Duration::ZERO);
    let stream = client.call_stream("math", &double(1), options).await;
    assert_eq!(stream.unwrap_err().class(), ErrorClass::Invalid);
    // No queue can have such a long name.
    let error = client.call(&"m".repeat(300), &double(1)).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid, "{error}");
}

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    BatchOptions, CallOptions, Context, Gather, HandlerError, RpcClient, RpcError, RpcServer,
    StreamOptions, headers,
};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::{
    rpc::{Double, client, double, slow_server, start_server},
    support::{Log, SECOND, World, declare_queue, eventually, publish, take, tests, text},
};

tests! {
    in_memory:
        timeout_and_drop_cancel_the_handler,
        call_with_a_zero_timeout_is_not_sent,
        expired_request_is_not_handled,
        nested_call_inherits_the_remaining_time,
        accepts_the_maximum_duration,
        stream_timeout_applies_to_a_slow_reader;
}

async fn timeout_and_drop_cancel_the_handler(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let permits = Arc::new(Semaphore::new(0));
    let (cancelled, permit) = (log.clone(), Arc::clone(&permits));
    let server = RpcServer::new("math").method(move |request: Double, context: Context| {
        let (cancelled, permit) = (cancelled.clone(), Arc::clone(&permit));
        async move {
            context.cancellation().cancelled().await;
            cancelled.push(request.number);
            let _permit = permit.acquire().await?;
            Ok(request.number)
        }
    });
    let server = server.start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let options = CallOptions::default().with_timeout(2 * SECOND);
    let error = client.call_with("math", &double(1), options).await.unwrap_err();
    assert!(matches!(error, RpcError::TimedOut { after, .. } if after == 2 * SECOND));
    assert_eq!((transport.env().now() - start, client.stats().in_flight), (2 * SECOND, 0));
    let request = double(2);
    assert!(timeout(SECOND, client.call("math", &request)).await.is_err());
    assert_eq!(client.stats().in_flight, 0);
    eventually(|| log.items(), |cancelled| *cancelled == [1, 2]).await;

    permits.add_permits(2);
    server.stop(SECOND).await;
    // The server does not reply to a call that was dropped.
    let _server = start_server(&transport).await;
    client.call("math", &double(3)).await.unwrap();
    assert_eq!(client.stats().late_replies, 1);
}

async fn call_with_a_zero_timeout_is_not_sent(world: &World) {
    let transport = world.transport().await;
    let (server, client) = (start_server(&transport).await, client(&transport).await);
    let options = CallOptions::default().with_timeout(Duration::ZERO);
    let error = client.call_with("math", &double(1), options).await.unwrap_err();
    assert!(matches!(error, RpcError::TimedOut { after: Duration::ZERO, .. }), "{error}");
    client.call("math", &double(1)).await.unwrap();
    assert_eq!(server.stats().acked, 1);
    assert_eq!(client.stats().late_replies, 0);
}

async fn expired_request_is_not_handled(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let server = start_server(&transport).await;
    let request = Message::new(r#"{"method":"double","params":{"number":1}}"#)
        .with_reply_to("replies")
        .with_deadline(transport.env().timestamp() - Duration::from_millis(1));
    publish(&*transport, Address::queue("rpc_math"), request).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(text(&reply, headers::ERROR_CLASS), Some("DEADLINE_EXCEEDED"));
    assert_eq!(server.stats().expired, 1);
}

async fn nested_call_inherits_the_remaining_time(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (client, contexts) = (client(&transport).await, log.clone());
    let inner = RpcServer::new("inner").method_named("look", move |(): (), context: Context| {
        contexts.push((context.remaining(), context.conversation_id().map(str::to_owned)));
        async { Ok(()) }
    });
    let nested = client.clone();
    let outer = RpcServer::new("outer").method_named("go", move |(): (), context: Context| {
        let nested = nested.clone();
        async move {
            let options = CallOptions::default().within(&context).with_timeout(60 * SECOND);
            nested.call_named::<_, ()>("inner", "look", &(), options).await?;
            Ok(context.conversation_id().unwrap_or_default().to_owned())
        }
    });
    let _servers = (inner.start(&transport).await.unwrap(), outer.start(&transport).await.unwrap());
    let options = CallOptions::default().with_timeout(3 * SECOND);
    let conversation: String = client.call_named("outer", "go", &(), options).await.unwrap();
    // 50 ms are left for the outer reply.
    assert_eq!(log.items(), [(Some(Duration::from_millis(2_950)), Some(conversation))]);
}

async fn accepts_the_maximum_duration(world: &World) {
    const MAX: Duration = Duration::MAX;
    let transport = world.transport().await;
    let server =
        slow_server().clock_tolerance(MAX).stream_method_named("count", |to: u64, _| async move {
            Ok(stream::iter(0..to).map(Ok::<_, HandlerError>))
        });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::builder(&transport).timeout(MAX).connect().await.unwrap();
    assert_eq!(client.call("math", &double(1)).await.unwrap(), 2);
    let options = CallOptions::default().with_timeout(MAX);
    assert_eq!(client.call_with("math", &double(1), options).await.unwrap(), 2);
    let options = BatchOptions::default().with_call(CallOptions::default().with_timeout(MAX));
    assert_eq!(client.call_batch("math", [double(1)], options).await.len(), 1);
    let options = Gather::all().with_timeout(MAX);
    assert!(client.gather("math", &double(1), options).await.unwrap().reached);
    let options = StreamOptions::default().with_idle_timeout(MAX).with_timeout(MAX);
    let stream = client.call_stream_named::<_, u64>("math", "count", &3_u64, options).await;
    assert_eq!(stream.unwrap().collect::<Vec<_>>().await.len(), 3);
}

async fn stream_timeout_applies_to_a_slow_reader(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("math").stream_method_named("count", |(): (), _| async move {
        Ok(stream::iter(0_u64..).map(Ok::<_, HandlerError>))
    });
    let _server = server.start(&transport).await.unwrap();
    let options = StreamOptions::default().with_timeout(3 * SECOND);
    let client = client(&transport).await;
    let stream = client.call_stream_named::<_, u64>("math", "count", &(), options).await;
    let (mut stream, mut items) = (stream.unwrap(), 0);
    let error = loop {
        match stream.next().await.unwrap() {
            Ok(_) => items += 1,
            Err(error) => break error,
        }
        sleep(SECOND).await;
    };
    assert!(matches!(error, RpcError::TimedOut { .. }), "{error}");
    assert_eq!(items, 3);
    assert!(stream.next().await.is_none());
}

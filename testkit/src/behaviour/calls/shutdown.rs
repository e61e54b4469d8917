use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use postrider_patterns::{CallOptions, Context, HandlerError, RpcError, StreamOptions};
use tokio::{sync::mpsc, time};

use super::service::{Double, IdempotentDouble, MATH, Service, TestStore, failed, unavailable};
use crate::{
    TestContext,
    behaviour::{Behaviour, need::TOPOLOGY},
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(finishes_started_requests_and_leaves_the_others, TOPOLOGY),
        Behaviour::new(other_server_handles_request_after_cancelled_nested_call, TOPOLOGY),
        Behaviour::new(other_server_handles_cancelled_duplicates_once, TOPOLOGY),
        Behaviour::new(other_server_restarts_streams_without_items, TOPOLOGY),
        Behaviour::new(fails_immediately_after_deletion_of_service_queue, TOPOLOGY),
    ]
}

async fn finishes_started_requests_and_leaves_the_others(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, gate) = service.gated();
    let server = service.start(server.concurrency(1)).await;
    let (client, _connection) = service.client().await;
    let first = client.call_async(MATH, &Double(1));
    gate.wait_for_runs(1).await;
    let second = client.call_async(MATH, &Double(2));
    ctx.wait_for_ready(&service.queue(), 0).await;
    let stopping = tokio::spawn(server.stop(Duration::from_secs(30)));
    ctx.wait_for_ready(&service.queue(), 1).await;
    // The client checks after 0.5 and 1.5 s whether the service still has servers.
    time::sleep(Duration::from_secs(2)).await;
    assert!(!first.is_finished());
    gate.open(1);
    assert_eq!(service.reply(first).await, 2);
    let without_server =
        |error: &RpcError| matches!(error, RpcError::Unavailable { sent: true, .. });
    failed(ctx.wait_for("an error", second).await, without_server);
    let report = ctx.wait_for("the shutdown", stopping).await.expect("no panic");
    assert_eq!((report.finished, gate.runs()), (1, 1));
}

async fn other_server_handles_request_after_cancelled_nested_call(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (client, _connection) = service.client().await;
    let (sender, mut started) = mpsc::unbounded_channel();
    let never = move |(): (), _context: Context| {
        let sender = sender.clone();
        async move {
            sender.send(())?;
            pending::<Result<u64, HandlerError>>().await
        }
    };
    let nested = client.clone();
    let server = Service::server().method_named("never", never.clone()).method(
        move |Double(_number), context| {
            let nested = nested.clone();
            async move {
                let options = CallOptions::default().within(&context);
                Ok(nested.call_named::<_, u64>(MATH, "never", &(), options).await?)
            }
        },
    );
    let server = service.start(server).await;
    let call = client.call_async(MATH, &Double(1));
    ctx.wait_for("the nested call", started.recv()).await;
    let connection = ctx.connect().await;
    let other = Service::doubling().method_named("never", never);
    let _other = service.start_on(&connection.transport, other).await;
    server.stop(Duration::ZERO).await;
    assert_eq!(service.reply(call).await, 2);
}

async fn other_server_handles_cancelled_duplicates_once(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let store = Arc::new(TestStore::default());
    let mut claims = store.claims.subscribe();
    let (server, _gate) = service.gated();
    let server = service.start(server.idempotency_store(store)).await;
    let (client, _connection) = service.client().await;
    let calls = [(); 2].map(|()| {
        let options = CallOptions::default().with_idempotency_key("four");
        client.call_async_with(MATH, &IdempotentDouble(4), options)
    });
    let both = ctx.wait_for("both requests", claims.wait_for(|claims| *claims >= 2)).await;
    drop(both.expect("a running server"));
    let connection = ctx.connect().await;
    let (other, gate) = service.gated();
    gate.open(2);
    let _other = service.start_on(&connection.transport, other).await;
    let report = server.stop(Duration::ZERO).await;
    assert_eq!((report.finished, report.released), (0, 2));
    for call in calls {
        assert_eq!(service.reply(call).await, 8);
    }
    assert_eq!(gate.runs(), 1);
}

async fn other_server_restarts_streams_without_items(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (sender, mut waiting) = mpsc::unbounded_channel();
    let server = Service::server().stream_method(move |Double(items), _context| {
        let sender = sender.clone();
        async move {
            let first = stream::iter(0..items).map(Ok::<_, HandlerError>);
            let rest = stream::once(async move {
                sender.send(())?;
                pending().await
            });
            Ok(first.chain(rest))
        }
    });
    let server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let mut streams: Vec<BoxStream<'_, _>> = Vec::new();
    for items in [0, 3] {
        let stream = client.call_stream(MATH, &Double(items), StreamOptions::default()).await;
        streams.push(stream.expect("a stream").boxed());
        ctx.wait_for("the end of the items", waiting.recv()).await;
    }
    for expected in 0..3 {
        let item = ctx.wait_for("an item", streams[1].next()).await;
        assert_eq!(item.expect("an item").expect("an item"), expected);
    }
    // Until the server has sent a keep-alive frame, which is no item.
    time::sleep(Duration::from_secs(6)).await;
    let connection = ctx.connect().await;
    let other = Service::server().stream_method(|Double(_items), _context| async {
        Ok(stream::iter([7, 8]).map(Ok::<_, HandlerError>))
    });
    let _other = service.start_on(&connection.transport, other).await;
    let report = server.stop(Duration::ZERO).await;
    assert_eq!((report.finished, report.released), (0, 2));
    let restarted: Vec<_> = ctx.wait_for("the first stream", streams[0].by_ref().collect()).await;
    let restarted: Result<Vec<u64>, _> = restarted.into_iter().collect();
    assert_eq!(restarted.expect("all items"), [7, 8]);
    let broken = ctx.wait_for("the second stream", streams[1].next()).await.expect("an error");
    failed(broken, |error| matches!(error, RpcError::StreamBroken { resume_from: 3, .. }));
}

async fn fails_immediately_after_deletion_of_service_queue(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let server = service.start(Service::doubling()).await;
    let (client, _connection) = service.client().await;
    // The client caches for a while that the service has a server.
    client.call(MATH, &Double(1)).await.expect("a reply");
    service.delete_queue().await;
    ctx.wait_for("the end of the server", server.ended()).await.expect_err("no queue");
    let began = ctx.env().now();
    failed(client.call(MATH, &Double(1)).await, unavailable);
    ctx.assert_on_time(ctx.env().now() - began, Duration::ZERO);
    assert_eq!(client.stats().in_flight, 0);
}

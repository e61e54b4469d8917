use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use postrider_patterns::{ErrorClass, HandlerError, RpcClient, RpcError, RpcServer, StreamOptions};
use tokio::{sync::oneshot, time};

use super::service::{Double, MATH, Service};
use crate::{
    TestContext,
    behaviour::{
        Behaviour,
        need::{CONNECTION_LOSS, TOPOLOGY},
    },
    wait::eventually,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(stream_delivers_items_in_order, TOPOLOGY),
        Behaviour::new(server_sends_no_more_items_than_the_window, TOPOLOGY),
        Behaviour::new(dropping_stream_cancels_it_on_server, TOPOLOGY),
        Behaviour::new(server_drops_stream_of_closed_client, CONNECTION_LOSS),
        Behaviour::new(stream_ends_with_error_of_handler, TOPOLOGY),
        Behaviour::new(silent_stream_times_out_but_slow_one_does_not, TOPOLOGY),
        Behaviour::new(stream_ends_on_connection_loss, CONNECTION_LOSS),
        Behaviour::new(distinguishes_calls_and_streams, TOPOLOGY),
    ]
}

struct DropGuard(Option<oneshot::Sender<()>>);

impl Drop for DropGuard {
    fn drop(&mut self) {
        if let Some(dropped) = self.0.take() {
            let _ended = dropped.send(());
        }
    }
}

/// A server that streams numbers from 0, the number of taken items, and a receiver for the drop of the first stream.
fn counting() -> (RpcServer, Arc<AtomicU64>, oneshot::Receiver<()>) {
    let (dropped, was_dropped) = oneshot::channel();
    let dropped = Mutex::new(Some(dropped));
    let taken = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&taken);
    let server = Service::server().stream_method(move |Double(items), _context| {
        let guard = DropGuard(dropped.lock().expect("no panic").take());
        let counter = Arc::clone(&counter);
        let items = stream::iter(0..items).map(move |item| {
            let _guard = &guard;
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(item)
        });
        async move { Ok(items) }
    });
    (server, taken, was_dropped)
}

type Items<'a> = BoxStream<'a, Result<u64, RpcError>>;

async fn call(client: &RpcClient, items: u64, options: StreamOptions) -> Items<'_> {
    client.call_stream(MATH, &Double(items), options).await.expect("a stream").boxed()
}

async fn receive(ctx: &TestContext, stream: &mut Items<'_>, count: u64) {
    for expected in 0..count {
        let item = ctx.wait_for("an item", stream.next()).await;
        assert_eq!(item.expect("an item").expect("an item"), expected);
    }
}

async fn receive_error(
    ctx: &TestContext,
    stream: impl Stream<Item = Result<u64, RpcError>>,
) -> (Vec<u64>, RpcError) {
    let mut received: Vec<_> = ctx.wait_for("the end", stream.collect()).await;
    let error = received.pop().expect("an error").expect_err("an error");
    (received.into_iter().map(|item| item.expect("an item")).collect(), error)
}

async fn stream_delivers_items_in_order(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, ..) = counting();
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    for (items, window) in [(0, 32), (1, 32), (500, 32), (100, 1), (100, 3)] {
        let options = StreamOptions::default().with_window(window);
        let mut stream = call(&client, items, options).await;
        receive(&ctx, &mut stream, items).await;
        assert!(ctx.wait_for("the end", stream.next()).await.is_none());
        drop(stream);
        assert_eq!(client.stats().in_flight, 0);
    }
    assert_eq!(client.stats().late_replies, 0);
}

async fn server_sends_no_more_items_than_the_window(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, taken, _) = counting();
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let mut stream = call(&client, 1_000, StreamOptions::default().with_window(8)).await;
    let stops_after = async |max: u64| {
        ctx.eventually("the server stops", async || match taken.load(Ordering::Relaxed) {
            taken if taken == max => Ok(()),
            taken => Err(format!("{taken} items instead of {max}")),
        })
        .await;
        time::sleep(TestContext::QUIET_PERIOD).await;
        assert_eq!(taken.load(Ordering::Relaxed), max);
    };
    // One more item is taken and waits for credit.
    stops_after(8 + 1).await;
    receive(&ctx, &mut stream, 4).await;
    // After half of the window, the client grants a whole one.
    stops_after(4 + 8 + 1).await;
}

async fn dropping_stream_cancels_it_on_server(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, _, dropped) = counting();
    let server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let mut stream = call(&client, u64::MAX, StreamOptions::default()).await;
    receive(&ctx, &mut stream, 100).await;
    drop(stream);
    ctx.wait_for("the cancellation", dropped).await.expect("dropped");
    eventually(|| client.stats().in_flight, |calls| *calls == 0).await;
    ctx.eventually("the request is acked", async || match server.stats().acked {
        1 => Ok(()),
        acked => Err(format!("{acked} acked")),
    })
    .await;
}

/// The server detects it when an item is returned as unroutable.
async fn server_drops_stream_of_closed_client(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, _, dropped) = counting();
    let _server = service.start(server).await;
    let (client, connection) = service.client().await;
    let mut stream = call(&client, u64::MAX, StreamOptions::default()).await;
    receive(&ctx, &mut stream, 1).await;
    connection.transport.close(Duration::from_secs(1)).await.expect("closed");
    ctx.wait_for("the cancellation", dropped).await.expect("dropped");
    let (_, error) = receive_error(&ctx, stream).await;
    assert!(matches!(error, RpcError::StreamBroken { .. }), "{error:?}");
}

async fn stream_ends_with_error_of_handler(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let server = Service::server().stream_method(|Double(number), _context| async move {
        if number == 0 {
            return Err(HandlerError::rejected("NOTHING", "zero items"));
        }
        Ok(stream::iter(0..=number).map(move |item| {
            assert!(item < number || number != 3, "a bug");
            if item < number { Ok(item) } else { Err(HandlerError::rejected("FULL", "no more")) }
        }))
    });
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    for (number, code) in [(0, "NOTHING"), (2, "FULL"), (3, "PANIC")] {
        let stream = call(&client, number, StreamOptions::default()).await;
        let (items, error) = receive_error(&ctx, stream).await;
        assert_eq!((items.len() as u64, error.code()), (number, code));
    }
    assert_eq!(client.stats().in_flight, 0);
}

async fn silent_stream_times_out_but_slow_one_does_not(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let server = Service::server().stream_method(|Double(items), _context| async move {
        Ok(stream::iter(0..items).then(move |item| async move {
            if item + 1 == items {
                time::sleep(Duration::from_secs(9)).await;
            }
            Ok(item)
        }))
    });
    let server = service.start(server).await;
    let (client, _connection) = service.client().await;
    // Servers send a heartbeat every 5 seconds.
    let options = StreamOptions::default().with_idle_timeout(Duration::from_secs(8));
    let mut slow = call(&client, 2, options.clone()).await;
    receive(&ctx, &mut slow, 2).await;
    assert!(ctx.wait_for("the end", slow.next()).await.is_none());
    // A dropped server sends nothing more.
    let silent = call(&client, 1, options).await;
    drop(server);
    let (_, error) = receive_error(&ctx, silent).await;
    assert!(matches!(error, RpcError::StreamBroken { resume_from: 0, .. }), "{error:?}");
    assert_eq!(error.class(), ErrorClass::Unknown);
}

async fn stream_ends_on_connection_loss(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, _, dropped) = counting();
    let _server = service.start(server).await;
    let (client, connection) = service.client().await;
    let mut events = connection.transport.events();
    let mut stream = call(&client, u64::MAX, StreamOptions::default()).await;
    receive(&ctx, &mut stream, 40).await;
    connection.cut().await;
    let (buffered, error) = receive_error(&ctx, stream).await;
    let received = 40 + buffered.len() as u64;
    assert_eq!(buffered, (40..received).collect::<Vec<_>>());
    assert!(
        matches!(error, RpcError::StreamBroken { resume_from, .. } if resume_from == received),
        "{error:?} after {received} items"
    );
    ctx.wait_for_restored(&mut events, 2).await;
    ctx.wait_for("the cancellation", dropped).await.expect("dropped");
}

async fn distinguishes_calls_and_streams(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, ..) = counting();
    let server = server.method_named("one", |number: u64, _context| async move { Ok(number) });
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let error = client.call(MATH, &Double(3)).await.expect_err("a stream method");
    assert_eq!((error.class(), error.code()), (ErrorClass::Unsupported, "STREAM_REQUIRED"));
    // A call is a stream of one item.
    let options = StreamOptions::default();
    let stream = client.call_stream_named::<_, u64>(MATH, "one", &7_u64, options).await;
    let items: Vec<_> = ctx.wait_for("the stream", stream.expect("a stream").collect()).await;
    let items: Result<Vec<_>, _> = items.into_iter().collect();
    assert_eq!(items.expect("all items"), [7]);
}

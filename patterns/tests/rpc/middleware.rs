use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use postrider_patterns::{
    CallOptions, CircuitBreaker, CircuitState, ConcurrencyLimit, Context, Deduplicate, ErrorClass,
    HandlerError, Middleware, Next, RateLimit, RpcError, RpcServer, StreamOptions, codes,
};
use tokio::time::sleep;

use crate::{
    rpc::{Double, client, double, slow_server},
    support::{Job, Log, Patterns, SECOND, World, eventually, tests},
};

tests! {
    in_memory:
        middleware_sees_the_outcome_of_requests_and_streams,
        exhausted_rate_limit_rejects_with_a_retry_time,
        request_does_not_wait_for_a_rate_limit_that_a_worker_shares,
        waiting_request_is_rejected_before_its_timeout,
        stopping_server_passes_waiting_requests_to_another,
        open_circuit_delays_requests,
        duplicate_without_a_stored_reply_is_rejected;
}

#[derive(Debug)]
struct Recorder(Log<String>);

#[async_trait]
impl Middleware for Recorder {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        assert!(next.is_request());
        let result = next.run(context).await;
        self.0.push(result.as_ref().map_or_else(|error| error.code(), |()| "ok").to_owned());
        result
    }
}

async fn middleware_sees_the_outcome_of_requests_and_streams(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let server = RpcServer::new("math")
        .method(|request: Double, _| async move {
            assert!(request.number < 10, "a bug");
            match request.number {
                3 => Err(HandlerError::rejected("ODD", "no")),
                number => Ok(number * 2),
            }
        })
        .stream_method_named("count", |to: u64, _| async move {
            Ok(stream::iter(0..=to).map(move |item| match item {
                2 => Err(HandlerError::rejected("FULL", "no more")),
                item => Ok(item),
            }))
        });
    let _server = server.with(Recorder(log.clone())).start(&transport).await.unwrap();
    let client = client(&transport).await;
    assert_eq!(client.call("math", &double(2)).await.unwrap(), 4);
    assert_eq!(client.call("math", &double(3)).await.unwrap_err().code(), "ODD");
    assert_eq!(client.call("math", &double(10)).await.unwrap_err().code(), codes::PANIC);
    for to in [1_u64, 5] {
        let options = StreamOptions::default();
        let stream = client.call_stream_named::<_, u64>("math", "count", &to, options).await;
        let items: Vec<_> = stream.unwrap().collect().await;
        assert_eq!(items.iter().filter(|item| item.is_ok()).count(), 2);
    }
    let outcomes = eventually(|| log.items(), |outcomes| outcomes.len() == 5).await;
    assert_eq!(outcomes, ["ok", "ODD", codes::PANIC, "ok", "FULL"]);
}

async fn exhausted_rate_limit_rejects_with_a_retry_time(world: &World) {
    let transport = world.transport().await;
    let limit = RateLimit::new(1, 10 * SECOND).burst(2);
    let _server = slow_server().with(limit).start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let [one, two, three] = [1, 2, 3].map(|number| client.call_async("math", &double(number)));
    let error = three.await.unwrap_err();
    assert!(transport.env().now() - start < SECOND);
    assert_eq!((error.class(), error.code()), (ErrorClass::Throttled, codes::NOT_HANDLED));
    let retry_after = error.retry_after().unwrap();
    assert!(retry_after > 9 * SECOND && retry_after <= 10 * SECOND, "{retry_after:?}");
    assert_eq!((one.await.unwrap(), two.await.unwrap()), (2, 4));
    sleep(retry_after).await;
    assert_eq!(client.call("math", &double(3)).await.unwrap(), 6);
}

async fn request_does_not_wait_for_a_rate_limit_that_a_worker_shares(world: &World) {
    let transport = world.transport().await;
    let limit = RateLimit::new(1, 20 * SECOND);
    let worker = world.worker().on(|_: Job, _| async { Ok(()) }).with(limit.clone());
    let _worker = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1, 2]).await;
    sleep(SECOND).await;
    let _server = slow_server().with(limit).start(&transport).await.unwrap();
    let (client, start) = (client(&transport).await, transport.env().now());
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert_eq!((error.class(), error.code()), (ErrorClass::Throttled, codes::NOT_HANDLED));
    assert!(transport.env().now() - start < SECOND);
}

async fn waiting_request_is_rejected_before_its_timeout(world: &World) {
    let transport = world.transport().await;
    let _server = slow_server().with(ConcurrencyLimit::new(1)).start(&transport).await.unwrap();
    let client = client(&transport).await;
    let [first, second] = [1, 2].map(|number| {
        let options = CallOptions::default().with_timeout(3 * SECOND / 2);
        client.call_async_with("math", &double(number), options)
    });
    assert_eq!(first.await.unwrap(), 2);
    // It starts after a second, half a second before its timeout.
    assert!(matches!(second.await, Err(RpcError::TimedOut { .. })));
    sleep(SECOND).await;
    let running = client.call_async("math", &double(1));
    tokio::task::yield_now().await;
    let options = CallOptions::default().with_timeout(SECOND / 2);
    let error = client.call_with("math", &double(2), options).await.unwrap_err();
    assert_eq!((error.class(), error.code()), (ErrorClass::Throttled, codes::NOT_HANDLED));
    assert_eq!(running.await.unwrap(), 2);
}

async fn stopping_server_passes_waiting_requests_to_another(world: &World) {
    let transport = world.transport().await;
    let limited = slow_server().with(ConcurrencyLimit::new(1));
    let stopping = limited.start(&transport).await.unwrap();
    let client = client(&transport).await;
    let [one, two] = [1, 2].map(|number| client.call_async("math", &double(number)));
    sleep(SECOND / 2).await;
    let _other = slow_server().start(&transport).await.unwrap();
    let report = stopping.stop(60 * SECOND).await;
    assert_eq!((report.finished, report.released), (1, 1));
    assert_eq!((one.await.unwrap(), two.await.unwrap()), (2, 4));
}

async fn open_circuit_delays_requests(world: &World) {
    let transport = world.transport().await;
    let circuit = CircuitBreaker::after_failures(1).open_for(10 * SECOND);
    let server = RpcServer::new("math").method(|request: Double, _| async move {
        match request.number {
            0 => Err(HandlerError::transient("offline")),
            number => Ok(number * 2),
        }
    });
    let server = server.with(circuit.clone()).with(RateLimit::new(1, SECOND));
    let _server = server.start(&transport).await.unwrap();
    let client = client(&transport).await;
    assert_eq!(client.call("math", &double(1)).await.unwrap(), 2);
    // A rejection by the rate limit does not open the circuit.
    assert_eq!(client.call("math", &double(1)).await.unwrap_err().code(), codes::NOT_HANDLED);
    assert_eq!(circuit.state(), CircuitState::Closed);
    sleep(2 * SECOND).await;
    assert_eq!(client.call("math", &double(0)).await.unwrap_err().class(), ErrorClass::Transient);
    assert_eq!(circuit.state(), CircuitState::Open);
    let start = transport.env().now();
    assert_eq!(client.call("math", &double(2)).await.unwrap(), 4);
    assert!(transport.env().now() - start >= 9 * SECOND);
}

async fn duplicate_without_a_stored_reply_is_rejected(world: &World) {
    let transport = world.transport().await;
    let deduplicate = Deduplicate::by(|_| Some("the same".to_owned()));
    let _server = slow_server().with(deduplicate).start(&transport).await.unwrap();
    let client = client(&transport).await;
    assert_eq!(client.call("math", &double(1)).await.unwrap(), 2);
    let error = client.call("math", &double(1)).await.unwrap_err();
    assert_eq!((error.class(), error.code()), (ErrorClass::Unsupported, codes::NO_REPLY));
}

use std::{borrow::Cow, future::pending, io, time::Duration};

use futures_util::{StreamExt, stream};
use postrider_core::Message;
use postrider_patterns::{
    BatchOptions, CallOptions, Codec, Context, Defaults, DomainError, ErrorClass, HandlerError,
    Limits, RpcError, Running, StreamOptions,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::service::{
    Double, Gate, MATH, Service, failed, timed_out, unavailable, wait_for_cancellation,
    with_timeout,
};
use crate::{
    TestContext,
    behaviour::{Behaviour, Need, need::TOPOLOGY},
    wait::eventually,
};

/// Enough for a request to be handled.
const TIMEOUT: Duration = Duration::from_millis(500);

/// For requests that must reach their server before they time out, also on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(async_calls_complete_independently, TOPOLOGY),
        Behaviour::new(batch_returns_outcomes_in_order, TOPOLOGY),
        Behaviour::new(returns_domain_errors_and_hides_internal_errors, TOPOLOGY),
        Behaviour::new(timeout_ends_call_and_cancels_handler, TOPOLOGY),
        Behaviour::new(discards_late_replies, TOPOLOGY),
        Behaviour::new(
            returns_error_for_reply_over_size_limit,
            &[Need::Topology, Need::MaxMessageSize],
        ),
        Behaviour::new(dropping_call_cancels_handler, TOPOLOGY),
        Behaviour::new(does_not_handle_cancelled_request, TOPOLOGY),
        Behaviour::new(fails_immediately_without_server, TOPOLOGY),
        Behaviour::new(finds_server_that_started_after_failed_call, TOPOLOGY),
        Behaviour::new(request_expires_in_queue, TOPOLOGY),
        Behaviour::new(does_not_handle_expired_request, TOPOLOGY),
        Behaviour::new(nested_call_has_earlier_deadline, TOPOLOGY),
        Behaviour::new(tolerates_clock_differences, TOPOLOGY),
    ]
}

async fn async_calls_complete_independently(ctx: TestContext) {
    let service = Service::new(ctx);
    let (server, gate) = service.gated();
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let [one, two, cancelled] = [1, 2, 3].map(|number| client.call_async(MATH, &Double(number)));
    gate.wait_for_runs(3).await;
    assert!(!one.is_finished() && !two.is_finished());
    cancelled.cancel();
    failed(cancelled.await, |error| matches!(error, RpcError::Cancelled));
    gate.open(3);
    assert_eq!((service.reply(two).await, service.reply(one).await), (4, 2));
    eventually(|| client.stats().in_flight, |calls| *calls == 0).await;
}

async fn batch_returns_outcomes_in_order(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let gate = Gate::new(&ctx);
    let at_gate = gate.clone();
    let server = Service::server().concurrency(50).method(move |Double(number), _context| {
        let gate = at_gate.clone();
        async move { if number == 7 { gate.double(number).await } else { Ok(number * 2) } }
    });
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let options = CallOptions::default().with_timeout(2 * LONG_TIMEOUT);
    let options = BatchOptions::default().with_max_in_flight(8).with_call(options);
    let batch = client.call_batch(MATH, (0..40).map(Double), options);
    let outcomes = ctx.wait_for("the batch", batch).await;
    assert_eq!(outcomes.len(), 40);
    for (number, outcome) in (0..).zip(outcomes) {
        if number == 7 {
            failed(outcome, timed_out);
        } else {
            assert_eq!(outcome.expect("a reply"), number * 2);
        }
    }
    assert_eq!((gate.runs(), client.stats().in_flight), (1, 0));
}

#[derive(Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[error("{number} exceeds the maximum of {max}")]
pub(super) struct TooLarge {
    pub(super) number: u64,
    pub(super) max: u64,
}

impl DomainError for TooLarge {
    fn code(&self) -> Cow<'static, str> {
        "TOO_LARGE".into()
    }
}

async fn returns_domain_errors_and_hides_internal_errors(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let server = Service::server().method(|Double(number), _context| async move {
        match number {
            1 => Err(HandlerError::domain(TooLarge { number, max: 0 })),
            2 => Err(io::Error::other("the password is hunter2").into()),
            3 => panic!("at {}", "hunter2"),
            _ => Ok(number * 2),
        }
    });
    let _server = service.start(server).await;
    let connection = ctx.connect().await;
    for codec in [Codec::Json, Codec::MessagePack] {
        let transport = Defaults::new().codec(codec).on(&connection.transport);
        let client = service.client_on(&transport).connect().await;
        let client = client.expect("a client");
        let call = async |number| client.call(MATH, &Double(number)).await.expect_err("an error");
        let error = call(1).await;
        assert_eq!(error.domain(), Some(TooLarge { number: 1, max: 0 }));
        assert_eq!((error.class(), error.code()), (ErrorClass::Rejected, "TOO_LARGE"));
        for number in [2, 3] {
            let error = call(number).await;
            assert_eq!(error.class(), ErrorClass::Internal);
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
        assert_eq!(client.call(MATH, &Double(4)).await.expect("a reply"), 8);
    }
}

async fn timeout_ends_call_and_cancels_handler(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (progress, mut cancelled) = mpsc::unbounded_channel();
    let server = Service::server().method(move |Double(number), context: Context| {
        let progress = progress.clone();
        async move {
            context.cancellation().cancelled().await;
            progress.send(number)?;
            // If the clocks differ, a reply could still be in time.
            pending().await
        }
    });
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let began = ctx.env().now();
    let outcome = client.call_with(MATH, &Double(1), with_timeout(LONG_TIMEOUT)).await;
    ctx.assert_on_time(ctx.env().now() - began, LONG_TIMEOUT);
    assert_eq!(failed(outcome, timed_out).class(), ErrorClass::DeadlineExceeded);
    assert_eq!(client.stats().in_flight, 0);
    assert_eq!(ctx.wait_for("the cancellation", cancelled.recv()).await, Some(1));
}

async fn discards_late_replies(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, gate) = service.gated();
    let _server = service.start(server).await;
    let (client, _connection) = service.client().await;
    failed(client.call_with(MATH, &Double(1), with_timeout(LONG_TIMEOUT)).await, timed_out);
    // The client may use the same slot for the next call.
    let next = client.call_async(MATH, &Double(21));
    gate.wait_for_runs(2).await;
    gate.open(2);
    assert_eq!(service.reply(next).await, 42);
    ctx.eventually("the first reply is late", async || match client.stats().late_replies {
        1 => Ok(()),
        late => Err(format!("{late} late replies")),
    })
    .await;
}

async fn returns_error_for_reply_over_size_limit(ctx: TestContext) {
    let limit = ctx.capabilities().max_message_size.expect("checked by the runner");
    let size = usize::try_from(limit).expect("fits in memory");
    let service = Service::new(ctx.clone());
    let large = move || "x".repeat(size);
    let server = Service::doubling()
        .method_named("once", move |(): (), _context| async move { Ok(large()) })
        .stream_method_named("items", move |(): (), _context| async move {
            Ok(stream::iter([Ok(String::new()), Ok(large()), Ok(String::new())]))
        });
    let limits = Limits::default().with_max_body_bytes(usize::MAX);
    let server =
        service.start_on(&Defaults::new().limits(limits).on(ctx.transport()), server).await;
    let (client, _connection) = service.client().await;
    let internal = |error: &RpcError| error.class() == ErrorClass::Internal;
    let once = client.call_named::<_, String>(MATH, "once", &(), CallOptions::default());
    failed(ctx.wait_for("an error", once).await, internal);
    let items = client.call_stream_named::<_, String>(MATH, "items", &(), StreamOptions::default());
    let mut items = items.await.expect("a stream");
    let first = ctx.wait_for("the first item", items.next()).await;
    assert_eq!(first.expect("an item").expect("an item"), "");
    let second = ctx.wait_for("an error", items.next()).await;
    failed(second.expect("an error"), internal);
    assert!(items.next().await.is_none());
    assert_eq!(client.call(MATH, &Double(2)).await.expect("a reply"), 4);
    assert_eq!(server.stats().released, 0, "the requests are not retried");
}

async fn dropping_call_cancels_handler(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (sender, mut progress) = mpsc::unbounded_channel();
    let server = Service::server().method(move |Double(_number), context: Context| {
        wait_for_cancellation(context, sender.clone())
    });
    let server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let call = client.call_async(MATH, &Double(1));
    assert_eq!(ctx.wait_for("the start", progress.recv()).await, Some("started"));
    drop(call);
    assert_eq!(ctx.wait_for("the cancellation", progress.recv()).await, Some("cancelled"));
    ctx.eventually("the request is acked", async || {
        let stats = server.stats();
        match (stats.cancelled, stats.acked) {
            (1, 1) => Ok(()),
            _ => Err(format!("{stats:?}")),
        }
    })
    .await;
    eventually(|| client.stats().in_flight, |calls| *calls == 0).await;
}

async fn does_not_handle_cancelled_request(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let gate = Gate::new(&ctx);
    let (sender, mut progress) = mpsc::unbounded_channel();
    let at_gate = gate.clone();
    let server =
        Service::server().concurrency(2).method(move |Double(number), context: Context| {
            let (gate, sender) = (at_gate.clone(), sender.clone());
            async move {
                if number == 3 {
                    return wait_for_cancellation(context, sender).await;
                }
                gate.double(number).await
            }
        });
    let server = service.start(server).await;
    let (client, _connection) = service.client().await;
    let first = client.call_async(MATH, &Double(1));
    gate.wait_for_runs(1).await;
    let third = client.call_async(MATH, &Double(3));
    assert_eq!(ctx.wait_for("the start", progress.recv()).await, Some("started"));
    // `call_stream` returns when the broker has stored the request, which waits behind both calls.
    let second = client.call_stream(MATH, &Double(2), StreamOptions::default()).await;
    drop(second.expect("sent"));
    drop(third);
    // Cancellations arrive in order.
    assert_eq!(ctx.wait_for("the cancellation", progress.recv()).await, Some("cancelled"));
    gate.open(1);
    assert_eq!(service.reply(first).await, 2);
    ctx.eventually("all requests are acked", async || {
        let stats = server.stats();
        match (stats.cancelled, stats.acked) {
            (2, 3) => Ok(()),
            _ => Err(format!("{stats:?}")),
        }
    })
    .await;
    assert_eq!(gate.runs(), 1);
}

async fn fails_immediately_without_server(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (client, _connection) = service.client().await;
    let began = ctx.env().now();
    failed(client.call(MATH, &Double(1)).await, unavailable);
    // With a queue, but without a consumer.
    ctx.classic_named(&service.queue()).await;
    failed(client.call(MATH, &Double(1)).await, unavailable);
    ctx.assert_on_time(ctx.env().now() - began, Duration::ZERO);
    ctx.wait_for_ready(&service.queue(), 0).await;
}

/// Clients may find a server after the call has timed out.
async fn finds_server_that_started_after_failed_call(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let connection = ctx.connect().await;
    for micros in [1, 50, 100, 200, 400, 800] {
        let client = service.client_on(&connection.transport).connect().await;
        let client = client.expect("a client");
        let options = with_timeout(Duration::from_micros(micros));
        client.call_with(MATH, &Double(1), options).await.expect_err("no server");
        let server = service.start(Service::doubling()).await;
        assert_eq!(service.reply(client.call(MATH, &Double(2))).await, 4, "after {micros} µs");
        server.stop(Duration::from_secs(1)).await;
        service.delete_queue().await;
    }
}

/// The request is not prefetched, so the broker removes it.
async fn request_expires_in_queue(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, gate) = service.gated();
    let server = service.start(server.concurrency(1).prefetch(1)).await;
    let (client, _connection) = service.client().await;
    let first = client.call_async(MATH, &Double(1));
    gate.wait_for_runs(1).await;
    failed(client.call_with(MATH, &Double(2), with_timeout(TIMEOUT)).await, timed_out);
    ctx.wait_for_ready(&service.queue(), 0).await;
    gate.open(2);
    assert_eq!(service.reply(first).await, 2);
    assert_eq!((gate.runs(), server.stats().expired), (1, 0));
}

/// The request is prefetched, so the server drops it.
async fn does_not_handle_expired_request(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (server, gate) = service.gated();
    let server = service.start(server.concurrency(1).prefetch(2)).await;
    let (client, _connection) = service.client().await;
    let first = client.call_async(MATH, &Double(1));
    gate.wait_for_runs(1).await;
    failed(client.call_with(MATH, &Double(2), with_timeout(LONG_TIMEOUT)).await, timed_out);
    gate.open(2);
    assert_eq!(service.reply(first).await, 2);
    wait_for_expired_request(&ctx, &server).await;
    assert_eq!(gate.runs(), 1);
}

async fn wait_for_expired_request(ctx: &TestContext, server: &Running) {
    ctx.eventually("the server drops a request", async || match server.stats().expired {
        1 => Ok(()),
        expired => Err(format!("{expired} expired")),
    })
    .await;
}

async fn nested_call_has_earlier_deadline(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (client, _connection) = service.client().await;
    let (inner, mut deadlines) = mpsc::unbounded_channel();
    let outer = inner.clone();
    let server = Service::server()
        .method_named("inner", move |(): (), context: Context| {
            let deadlines = inner.clone();
            async move {
                deadlines.send(context.deadline())?;
                pending::<Result<(), _>>().await
            }
        })
        .method_named("outer", move |(): (), context: Context| {
            let (deadlines, client) = (outer.clone(), client.clone());
            async move {
                deadlines.send(context.deadline())?;
                let options = CallOptions::default().within(&context);
                let nested = client.call_named::<_, ()>(MATH, "inner", &(), options).await;
                Ok(nested.unwrap_err().class())
            }
        });
    let _server = service.start(server).await;
    let (caller, _connection) = service.client().await;
    let options = with_timeout(8 * TIMEOUT);
    match caller.call_named::<_, ErrorClass>(MATH, "outer", &(), options).await {
        Ok(class) => assert_eq!(class, ErrorClass::DeadlineExceeded),
        // 50 ms may be too short on a busy machine.
        Err(error) => assert!(timed_out(&error) && ctx.timing_tolerance() >= TIMEOUT, "{error}"),
    }
    let (outer, inner) = (deadlines.recv().await, deadlines.recv().await);
    let (outer, inner) = (outer.flatten().unwrap(), inner.flatten().unwrap());
    assert!(inner < outer, "{inner} is not before {outer}");
}

async fn tolerates_clock_differences(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (sender, mut handled) = mpsc::unbounded_channel();
    let server = Service::server().concurrency(1).clock_tolerance(Duration::from_secs(60)).method(
        move |Double(number), context: Context| {
            let sender = sender.clone();
            async move {
                sender.send((number, context.remaining()))?;
                Ok(number)
            }
        },
    );
    let server = service.start(server).await;
    let timeout = Duration::from_secs(10);
    let now = ctx.env().timestamp();
    let hour = Duration::from_secs(3_600);
    for (number, deadline) in [
        // The clock of the client is ahead. The timeout applies.
        (1, now + hour),
        // It is behind by less than the tolerance.
        (2, now - Duration::from_secs(30)),
        // It is behind by more, or the request is late.
        (3, now - hour),
    ] {
        let request = Message::new(format!(r#"{{"method":"double","params":{number}}}"#))
            .with_content_type("application/json")
            .with_deadline(deadline)
            .with_ttl(timeout);
        ctx.publish_message(&service.queue(), request).await;
    }
    for expected in [1, 2] {
        let (number, remaining) =
            ctx.wait_for("a request", handled.recv()).await.expect("a request");
        assert_eq!(number, expected);
        assert!(remaining.is_some_and(|remaining| remaining <= timeout), "{remaining:?}");
    }
    wait_for_expired_request(&ctx, &server).await;
}

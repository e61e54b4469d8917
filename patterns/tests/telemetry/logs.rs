use std::{cell::RefCell, future::pending, io};

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    CallOptions, Context, Event, HandlerError, RpcClient, RpcServer, SubmitOptions, Subscription,
    headers,
};
use tracing::Subscriber;
use tracing_subscriber::{Layer, registry::LookupSpan};

use crate::support::{
    Job, Log, Paid, Patterns, SECOND, World, declare_queue, eventually, publish, take, tests, text,
};

tests! {
    in_memory:
        text_of_a_message_cannot_forge_lines,
        each_line_about_a_failure_names_the_message,
        each_line_counts_the_attempts_of_copies,
        a_cancelled_handler_is_logged_with_the_consumer_timeout,
        a_received_trace_continues_in_all_messages_that_a_handler_causes;
}

thread_local! {
    /// Tests in memory use one thread, and the same message IDs.
    static LINES: RefCell<String> = const { RefCell::new(String::new()) };
}

struct Writer;

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LINES.with_borrow_mut(|lines| lines.push_str(&String::from_utf8_lossy(bytes)));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| Writer)
}

async fn each_line_about_a_failure_names_the_message(world: &World) {
    check_lines_about_a_failure(world).await;
}

async fn each_line_counts_the_attempts_of_copies(world: &World) {
    declare_queue(&*world.transport().await, Queue::classic("job")).await;
    check_lines_about_a_failure(world).await;
}

async fn check_lines_about_a_failure(world: &World) {
    LINES.take();
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, context: Context| async move {
        match context.attempt() {
            1 => Err(HandlerError::transient("busy")),
            _ => Err(HandlerError::invalid("no such address")),
        }
    });
    let running = worker.start(&transport).await.unwrap();
    let id = world.work_queue(&transport).await.submit(&Job { number: 1 }).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    let lines = LINES.take();
    let lines: Vec<_> = lines.lines().filter(|line| line.contains(id.as_str())).collect();
    let expected = [(1, "handler failed"), (2, "handler failed"), (2, "message dead-lettered")];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, (attempt, message)) in lines.into_iter().zip(expected) {
        for part in [
            message,
            &format!("messaging.message.id=\"{id}\""),
            "messaging.destination.name=\"job\"",
            "postrider.message.type=\"job\"",
            &format!("postrider.attempt={attempt}"),
        ] {
            assert!(line.contains(part), "no {part} in {line}");
        }
    }
}

async fn a_cancelled_handler_is_logged_with_the_consumer_timeout(world: &World) {
    LINES.take();
    let transport = world.transport().await;
    let worker = world.worker().consumer_timeout(6 * SECOND).on(|_: Job, _| pending());
    let running = worker.start(&transport).await.unwrap();
    let id = world.work_queue(&transport).await.submit(&Job { number: 1 }).await.unwrap();
    eventually(|| running.stats(), |stats| stats.revoked == 1).await;
    let lines = LINES.take();
    let parts = ["WARN", id.as_str(), "consumer timeout", "consumer_timeout=6s"];
    assert!(lines.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{lines}");
}

async fn text_of_a_message_cannot_forge_lines(world: &World) {
    const TEXT: &str = "a\r\nFORGED \x1b[2J";
    LINES.take();
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Err(HandlerError::invalid(TEXT)) });
    let running = worker.wait_for_handler(SECOND).start(&transport).await.unwrap();
    let messages = [
        Message::new(r#"{"type":"job","params":{"number":1}}"#).with_message_id(TEXT),
        Message::new(r#"{"params":{}}"#).with_type(TEXT),
        Message::new("{}").with_content_type(TEXT),
    ];
    for message in messages {
        publish(&*transport, Address::queue("job"), message).await;
    }
    eventually(|| running.stats(), |stats| stats.dead_lettered == 3).await;
    let lines = LINES.take();
    assert!(lines.contains(r"a\r\nFORGED \u{1b}[2J"), "{lines:?}");
    assert!(!lines.contains(['\r', '\x1b']) && !lines.contains("\nFORGED"), "{lines:?}");

    let dead = world.dead_letters(&transport, "job").peek(3).await.unwrap();
    let summaries: String = dead.iter().map(ToString::to_string).collect();
    assert!(summaries.contains(r"a\r\nFORGED \u{1b}[2J"), "{summaries:?}");
    assert!(!summaries.contains(char::is_control), "{summaries:?}");
}

async fn a_received_trace_continues_in_all_messages_that_a_handler_causes(world: &World) {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-";
    let (transport, log) = (world.transport().await, Log::default());
    let requests = log.clone();
    let server = RpcServer::new("books").method_named("note", move |(): (), context: Context| {
        requests.push(context.message().clone());
        async { Ok(()) }
    });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let (bus, queue) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let subscription = Subscription::durable("ledger", "paid").on(move |_: Paid, context| {
        let (client, queue) = (client.clone(), queue.clone());
        async move {
            let options = CallOptions::default().within(&context).with_header("tenant", "north");
            client.call_named::<_, ()>("books", "note", &(), options).await?;
            let options =
                SubmitOptions::default().caused_by(&context).with_header("tenant", "north");
            queue.submit_with(&Job { number: 1 }, options).await?;
            Ok(())
        }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    let body = r#"{"event_id":"7","event_type":"order.paid","data":{"order":2},"timestamp":"2026-01-01T00:00:00Z","version":1}"#;
    let event = Message::new(body)
        .with_content_type("application/json")
        .with_type(Paid::TYPE)
        .with_header(headers::TRACEPARENT, format!("{TRACE}00f067aa0ba902b7-01"))
        .with_header(headers::TRACESTATE, "rojo=1")
        .with_header(headers::BAGGAGE, "plan=gold,no member");
    publish(&*transport, Address::exchange("event_bus", Paid::TYPE), event).await;
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    for message in [take(&*transport, "job").await, log.items().remove(0)] {
        let traceparent = text(&message, headers::TRACEPARENT).unwrap();
        assert!(traceparent.starts_with(TRACE), "{traceparent}");
        assert_eq!(text(&message, headers::TRACESTATE), Some("rojo=1"));
        assert_eq!(text(&message, headers::BAGGAGE), Some("plan=gold"));
        assert_eq!(text(&message, "tenant"), Some("north"));
    }
}

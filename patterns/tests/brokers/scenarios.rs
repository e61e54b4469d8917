//! The smallest use of each pattern: it starts, and one message passes through it.

use std::{error::Error, io::Cursor, sync::Arc, time::Duration};

use futures_util::future::LocalBoxFuture;
use postrider_core::{
    Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology,
    Transport,
};
use postrider_patterns::{
    Announcement, Changes, CommandBus, Config, ConfigPublisher, Context, DeadLetters, Event,
    EventBus, Gather, HandlerError, Incoming, Limit, Naming, OutboxRelay, Outgoing, Registry,
    Request, RpcClient, RpcServer, Saga, Sagas, Schedule, Scheduler, Service, Store,
    StreamReceiver, StreamSender, SubmitOptions, Subscription, Task, TaskWithResult, Tasks,
    WorkQueue, Worker,
    discovery::Version,
    operations::Fleet,
    pubsub::EventTap,
    routing::{Aggregator, Completion, Condition, Field, Route, Router},
};
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncReadExt, sync::watch, time::sleep};

use super::plain_sagas::run as plain_sagas;

pub(crate) type Outcome = Result<(), Box<dyn Error>>;

const STOP: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct Pattern {
    /// The title of its row in the table.
    pub(crate) title: &'static str,
    /// A refusal names one of these: the pattern, or one that it is built on.
    pub(crate) names: &'static [&'static str],
    pub(crate) run: fn(Stage) -> LocalBoxFuture<'static, Outcome>,
}

macro_rules! patterns {
    ($($title:literal, $run:ident, $names:expr;)*) => {
        &[$(Pattern { title: $title, names: &$names, run: |stage| Box::pin($run(stage)) }),*]
    };
}

pub(crate) const PATTERNS: &[Pattern] = patterns! {
    "tasks", tasks, ["worker"];
    "delayed tasks", delayed_tasks, ["worker", "delay"];
    "task handles", task_handles, ["worker", "tracking a task"];
    "stored tasks", stored_tasks, ["worker"];
    "limits", limits, ["worker"];
    "schedules", schedules, ["worker"];
    "durable subscriptions", durable, ["subscription"];
    "ordered subscriptions", ordered, ["ordered subscription"];
    "ephemeral subscriptions", ephemeral, ["ephemeral subscription"];
    "event taps", event_tap, ["tap of events"];
    "calls", calls, ["RPC server"];
    "gathering", gathering, ["RPC server", "gathering"];
    "commands and queries", commands, ["command or query handler", "RPC client"];
    "routers", router, ["routing"];
    "aggregators", aggregator, ["aggregator", "routing"];
    "streams", streams, ["stream receiver"];
    "sagas", plain_sagas, ["worker"];
    "sagas that make calls", sagas, ["accepting sagas", "RPC server"];
    "outbox", outbox, [];
    "discovery", discovery, ["discovery"];
    "configuration", configuration, ["configuration"];
    "reading dead letters", dead_letters, ["worker", "reading dead letters"];
    "operating services", operations, ["worker", "operating services"];
};

pub(crate) struct Stage {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) naming: Naming,
    /// Without exchanges, subscriptions start, but no event reaches them.
    pub(crate) has_exchanges: bool,
}

impl Stage {
    async fn queue(&self, name: &str) -> postrider_core::Result<String> {
        let name = self.naming.task_queue(name);
        self.transport.declare(&Topology::new().queue(Queue::durable(name.clone()))).await?;
        Ok(name)
    }

    async fn publish(&self, queue: String, message: Message) -> Outcome {
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        Ok(publisher.publish(Envelope::new(Address::queue(queue), message)).await?)
    }

    async fn assert_receives(&self, queue: &str, body: &str) -> Outcome {
        let mut consumer = self.transport.consumer(queue, ConsumerOptions::default()).await?;
        let delivery = consumer.recv().await.ok_or("the consumer ended")??;
        assert_eq!(delivery.message().body, body);
        delivery.ack();
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
struct Double {
    number: u32,
}

const SEVEN: Double = Double { number: 7 };

impl Task for Double {
    const TYPE: &'static str = "double";
}

impl TaskWithResult for Double {
    type Output = u32;
}

impl Event for Double {
    const TYPE: &'static str = "double";
}

impl Request for Double {
    const METHOD: &'static str = "double";
    type Reply = u32;
}

async fn double(it: Double, _context: Context) -> Result<u32, HandlerError> {
    Ok(it.number * 2)
}

/// Holds the last number that a handler has received.
#[derive(Clone, Default)]
struct Seen(watch::Sender<u32>);

impl Seen {
    async fn note(self, it: Double) -> Result<(), HandlerError> {
        self.0.send_replace(it.number);
        Ok(())
    }

    fn worker(&self) -> Worker {
        let seen = self.clone();
        Worker::new("double").on(move |it: Double, _| seen.clone().note(it))
    }

    async fn seven(&self) -> Outcome {
        self.0.subscribe().wait_for(|number| *number == 7).await?;
        Ok(())
    }
}

async fn work(stage: &Stage, adapt: impl Fn(Worker) -> Worker, options: SubmitOptions) -> Outcome {
    let seen = Seen::default();
    let worker = adapt(seen.worker()).start(&stage.transport).await?;
    WorkQueue::new(&stage.transport).await?.submit_with(&SEVEN, options).await?;
    seen.seven().await?;
    worker.stop(STOP).await;
    Ok(())
}

async fn tasks(stage: Stage) -> Outcome {
    work(&stage, |worker| worker, SubmitOptions::default()).await
}

async fn delayed_tasks(stage: Stage) -> Outcome {
    work(&stage, |worker| worker, SubmitOptions::default().with_delay(PAUSE)).await
}

async fn limits(stage: Stage) -> Outcome {
    let limited = |worker: Worker| worker.store(&stage.store).limit(Limit::at_once(1));
    work(&stage, limited, SubmitOptions::default()).await
}

async fn task_handles(stage: Stage) -> Outcome {
    let worker = Worker::new("double").on_result(double).start(&stage.transport).await?;
    let queue = WorkQueue::new(&stage.transport).await?;
    let handle = queue.submit_for_result(&SEVEN, SubmitOptions::default()).await?;
    assert_eq!(handle.result().await?, 14);
    worker.stop(STOP).await;
    Ok(())
}

async fn stored_tasks(Stage { transport, store, .. }: Stage) -> Outcome {
    let worker = Worker::new("double").store(&store).on_result(double).start(&transport).await?;
    let queue = WorkQueue::builder(&transport).store(&store).connect().await?;
    let id = queue.submit_with(&SEVEN, SubmitOptions::default().stored()).await?;
    assert_eq!(Tasks::new(&store).on(&transport).result::<u32>(&id).await?, 14);
    worker.stop(STOP).await;
    Ok(())
}

async fn schedules(Stage { transport, store, .. }: Stage) -> Outcome {
    let seen = Seen::default();
    let worker = seen.worker().store(&store).start(&transport).await?;
    let schedule = Schedule::every("often", Duration::from_secs(1)).submit(|_| SEVEN);
    let scheduler = Scheduler::new(&store).schedule(schedule).start(&transport).await?;
    seen.seven().await?;
    scheduler.stop(STOP).await;
    worker.stop(STOP).await;
    Ok(())
}

async fn subscribe(stage: Stage, subscription: Subscription) -> Outcome {
    let (bus, seen) = (EventBus::new(&stage.transport).await?, Seen::default());
    let noted = seen.clone();
    let running =
        bus.subscribe(subscription.on(move |it: Double, _| noted.clone().note(it))).await?;
    if stage.has_exchanges {
        bus.publish(&SEVEN).await?;
        seen.seven().await?;
    }
    running.stop(STOP).await;
    Ok(())
}

async fn durable(stage: Stage) -> Outcome {
    subscribe(stage, Subscription::durable("maths", "numbers")).await
}

async fn ordered(stage: Stage) -> Outcome {
    subscribe(stage, Subscription::durable("maths", "numbers").ordered_by_key(2)).await
}

async fn ephemeral(stage: Stage) -> Outcome {
    subscribe(stage, Subscription::ephemeral("numbers")).await
}

async fn event_tap(Stage { transport, .. }: Stage) -> Outcome {
    let bus = EventBus::new(&transport).await?;
    let mut tap = EventTap::open(&transport, &["#"]).await?;
    bus.publish(&SEVEN).await?;
    tap.recv().await.ok_or("the tap ended")??;
    Ok(())
}

async fn calls(Stage { transport, .. }: Stage) -> Outcome {
    let server = RpcServer::new("maths").method(double).start(&transport).await?;
    assert_eq!(RpcClient::new(&transport).await?.call("maths", &SEVEN).await?, 14);
    server.stop(STOP).await;
    Ok(())
}

async fn gathering(Stage { transport, .. }: Stage) -> Outcome {
    let server = RpcServer::new("maths").method(double).start(&transport).await?;
    RpcClient::new(&transport).await?.gather("maths", &SEVEN, Gather::quorum(1)).await?;
    server.stop(STOP).await;
    Ok(())
}

async fn commands(Stage { transport, .. }: Stage) -> Outcome {
    let bus = CommandBus::new(&transport).await?;
    let server = RpcServer::commands("maths").method(double).start(&transport).await?;
    assert_eq!(bus.send("one", &SEVEN).await?, 14);
    server.stop(STOP).await;
    Ok(())
}

async fn router(stage: Stage) -> Outcome {
    let (input, output) = (stage.naming.task_queue("input"), stage.queue("output").await?);
    let router = Router::filter(input.as_str(), Condition::Always, Route::queue(output.clone()));
    let router = router.start(&stage.transport).await?;
    stage.publish(input, Message::new("7")).await?;
    stage.assert_receives(&output, "7").await?;
    router.stop(STOP).await;
    Ok(())
}

async fn aggregator(stage: Stage) -> Outcome {
    let (input, output) = (stage.naming.task_queue("input"), stage.queue("output").await?);
    let aggregator =
        Aggregator::new(input.as_str(), Completion::Count(1), Route::queue(output.clone()))
            .by(Field::body("number"))
            .combine(|group| Ok(Message::new(group.parts.len().to_string())));
    let aggregator = aggregator.start(&stage.transport).await?;
    let part = Message::new(r#"{"number":7}"#).with_content_type("application/json");
    stage.publish(input, part).await?;
    stage.assert_receives(&output, "1").await?;
    aggregator.stop(STOP).await;
    Ok(())
}

async fn streams(Stage { transport, .. }: Stage) -> Outcome {
    let receiver = StreamReceiver::new("files").on(|mut incoming: Incoming, _| async move {
        incoming.read_to_end(&mut Vec::new()).await?;
        Ok(())
    });
    let receiver = receiver.start(&transport).await?;
    let sender = StreamSender::new(&transport).await?;
    assert_eq!(sender.send("files", Outgoing::seekable(Cursor::new("seven"))).await?.length, 5);
    receiver.stop(STOP).await;
    Ok(())
}

async fn sagas(Stage { transport, store, .. }: Stage) -> Outcome {
    let saga = |saga: Saga, it: Double| async move {
        Ok::<u32, HandlerError>(saga.pivot().call_named("maths", "double", &it).await)
    };
    let sagas = Sagas::new(&transport, &store).on("double", saga).accept_requests(true);
    let sagas = sagas.start().await?;
    let server = RpcServer::new("maths").method(double).start(&transport).await?;
    assert_eq!(sagas.run::<u32>("double", "one", &SEVEN).await?, 14);
    sagas.stop(STOP).await;
    server.stop(STOP).await;
    Ok(())
}

async fn outbox(stage: Stage) -> Outcome {
    let output = stage.queue("output").await?;
    let relay = OutboxRelay::new(&stage.store).start(&stage.transport).await?;
    let message = Envelope::new(Address::queue(output.clone()), Message::new("7"));
    stage.store.commit(Changes::new().publish("key", message)).await?;
    stage.assert_receives(&output, "7").await?;
    relay.stop(STOP).await;
    Ok(())
}

async fn discovery(Stage { transport, .. }: Stage) -> Outcome {
    let announcer = Announcement::new("maths", Version::new(1, 0, 0)).start(&transport).await?;
    let registry = Registry::new(&transport).await?;
    while registry.instances("maths").is_empty() {
        sleep(PAUSE).await;
    }
    Ok(announcer.leave().await?)
}

async fn configuration(Stage { transport, .. }: Stage) -> Outcome {
    let publisher = ConfigPublisher::new(&transport, "maths", "factor").await?;
    publisher.publish(&7_u32).await?;
    let factor = Config::<u32>::builder("maths", "factor").start(&transport).await?;
    while factor.current().is_none_or(|it| it.value != 7) {
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn dead_letters(Stage { transport, naming, .. }: Stage) -> Outcome {
    let fail = |_: Double, _| async { Err(HandlerError::rejected("UNLUCKY", "seven")) };
    let worker = Worker::new("double").on(fail).start(&transport).await?;
    WorkQueue::new(&transport).await?.submit(&SEVEN).await?;
    let letters = DeadLetters::of(&transport, naming.task_queue("double"));
    while letters.peek(1).await?.is_empty() {
        sleep(PAUSE).await;
    }
    worker.stop(STOP).await;
    Ok(())
}

async fn operations(Stage { transport, .. }: Stage) -> Outcome {
    let service =
        Service::new("maths", &transport).worker(Seen::default().worker()).start().await?;
    let fleet = Fleet::new(&transport);
    while fleet.survey().await?.service("maths").is_none_or(|it| it.instances.is_empty()) {
        sleep(PAUSE).await;
    }
    service.stop().await;
    Ok(())
}

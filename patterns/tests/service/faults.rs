//! Work whose handlers are failed by the store or the broker.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Address, Env, ErrorKind, Message, Overflow, Queue};
use postrider_patterns::{
    Batch, BatchLimits, CallOptions, Changes, Deduplicate, HandlerError, Limit, OutboxRelay,
    Projection, Recorded, RetryPolicy, RpcClient, RpcServer, RunningService, Saga, Sagas, Schedule,
    Scheduler, Store, SubmitOptions, Subscription, Task, WorkQueue, Worker, headers,
    routing::{Aggregator, Completion, Otherwise, Route, Router},
    store::{InMemoryStore, ItemChange, MAX_KEY_BYTES},
};
use postrider_testkit::hooks::HookedStore;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    VISIBLE, input, service,
    stored_work::pay,
    support::{
        Created, Fault, Job, Log, Paid, Patterns, SECOND, World,
        database::{Database, Status},
        declare_queue, eventually, publish, sorted, take, tests, wait_for_dead_letters,
    },
};

tests! {
    in_memory:
        routers_wait_for_a_full_destination,
        a_silent_broker_uses_up_no_handler_timeout,
        all_work_outlasts_ten_minutes_without_its_store,
        all_work_waits_if_only_its_handler_is_refused,
        waiting_work_holds_up_no_stop,
        a_message_at_fault_does_not_wait,
        waiting_messages_make_way_for_others,
        a_waiting_task_runs_once_after_a_lost_connection;
}

const MINUTE: Duration = Duration::from_secs(60);
const MESSAGES: u32 = 6;
const NO_LOGIN: Status = Status::Refusing(ErrorKind::Unauthorized, "may not log in");

/// A task for one of the [`QUEUES`].
#[derive(Serialize, Deserialize)]
struct For<const QUEUE: usize>(u32);

impl<const QUEUE: usize> Task for For<QUEUE> {
    const TYPE: &'static str = QUEUES[QUEUE];
}

const QUEUES: [&str; 7] = ["plain", "stored", "limited", "batched", "once", "caller", "tick"];
const PLAIN: usize = 0;
const STORED: usize = 1;
const LIMITED: usize = 2;
const BATCHED: usize = 3;
const ONCE: usize = 4;
const CALLER: usize = 5;
const TICK: usize = 6;

/// Each kind of work commits to this store, and then records its name and number.
#[derive(Clone)]
struct Work {
    store: Arc<dyn Store>,
    done: Log<(&'static str, u32)>,
}

impl Work {
    fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store), done: Log::default() }
    }

    fn commit(
        &self,
        kind: &'static str,
        numbers: impl IntoIterator<Item = u32>,
    ) -> BoxFuture<'static, Result<(), HandlerError>> {
        let (Self { store, done }, numbers) =
            (self.clone(), numbers.into_iter().collect::<Vec<_>>());
        Box::pin(async move {
            store.commit(Changes::new().item(ItemChange::put("row", kind, "done"))).await?;
            for number in numbers {
                done.push((kind, number));
            }
            Ok(())
        })
    }

    fn worker<const QUEUE: usize>(&self) -> Worker {
        let (work, kind) = (self.clone(), QUEUES[QUEUE]);
        impatient(kind).on(move |task: For<QUEUE>, _| work.commit(kind, [task.0]))
    }

    fn subscription(&self, kind: &'static str, subscription: Subscription) -> Subscription {
        let work = self.clone();
        let subscription = subscription.retry(RetryPolicy::never());
        subscription.on(move |event: Created, _| work.commit(kind, [event.order as u32]))
    }

    fn numbers(&self, kind: &str) -> Vec<u32> {
        self.done.items().into_iter().filter(|it| it.0 == kind).map(|it| it.1).collect()
    }
}

/// Its first counted failure is a dead letter.
fn impatient(queue: &str) -> Worker {
    Worker::new(queue).retry(RetryPolicy::never()).delivery_limit(1)
}

const OTHERS: [&str; 7] =
    ["event", "ordered", "ephemeral", "step", "called step", "unanswered", "projection"];

/// Starts each kind of work with the store `own`, and sends it messages. Its handlers begin after a second.
async fn start_all(world: &World, own: &Arc<dyn Store>, work: &Work) -> RunningService {
    let transport = world.transport().await;
    let (bus, client) = (world.bus(&transport).await, RpcClient::new(&transport).await.unwrap());
    let [batched, method, step, projected] = [(); 4].map(|()| work.clone());
    let limits = BatchLimits::new(5, SECOND);
    let batches = impatient("batched").on_batch(limits, move |batch: Batch<For<BATCHED>>| {
        batched.commit("batched", batch.iter().map(|task| task.0))
    });
    let server = RpcServer::new("rows").idempotent_with(own);
    let server = server.method_named("put", move |(kind, number): (String, u32), _| {
        let kind = QUEUES.into_iter().chain(OTHERS).find(|it| *it == kind).unwrap();
        method.commit(kind, [number])
    });
    let caller = impatient("caller").on(move |task: For<CALLER>, _| {
        let client = client.clone();
        async move {
            let params = ("caller", task.0);
            Ok(client.call_named("rows", "put", &params, CallOptions::default()).await?)
        }
    });
    let sagas = Sagas::new(&transport, own).on("put", move |saga: Saga, number: u32| {
        let work = step.clone();
        async move {
            saga.sleep(SECOND).await;
            let called = saga.call_named::<()>("rows", "put", &("called step", number));
            let run = saga.run("put", move |_| work.commit("step", [number]));
            let (called, run) =
                tokio::join!(called.retries(0).into_future(), run.retries(0).into_future());
            called.and(run)
        }
    });
    let handle = sagas.handle();
    let store = Arc::clone(own);
    let projection = Projection::new("sales", own).on(move |events: Vec<Recorded<Paid>>, done| {
        let numbers: Vec<_> = events.iter().map(|it| it.event.order as u32).collect();
        let (work, store) = (projected.clone(), Arc::clone(&store));
        async move {
            sleep(SECOND).await;
            work.commit("projection", numbers).await?;
            Ok(store.commit(done).await?)
        }
    });
    let schedule = Schedule::every("tick", MINUTE).submit(|_| For::<TICK>(0));
    let ordered = Subscription::durable("mail", "ordered").ordered_by_key(2);
    let running = service(&transport)
        .worker(work.worker::<PLAIN>())
        .worker(work.worker::<STORED>().store(own))
        .worker(work.worker::<LIMITED>().store(own).limit(Limit::at_once(2)))
        .worker(work.worker::<ONCE>().with(Deduplicate::by_message_id().durable(own)))
        .worker(work.worker::<TICK>().store(own))
        .worker(batches)
        .worker(caller)
        .subscription(
            &bus,
            work.subscription("event", Subscription::durable("mail", "event").unordered()),
        )
        .subscription(&bus, work.subscription("ordered", ordered))
        .subscription(&bus, work.subscription("ephemeral", Subscription::ephemeral("log")))
        .rpc(server)
        .with_sagas(sagas)
        .projection(projection)
        .scheduler(Scheduler::new(own).schedule(schedule))
        .outbox(OutboxRelay::new(own));
    let running = running.start().await.unwrap();

    let queue = WorkQueue::builder(&transport).store(own).connect().await.unwrap();
    for number in 0..MESSAGES {
        let later = || SubmitOptions::default().with_delay(SECOND);
        queue.submit_with(&For::<PLAIN>(number), later()).await.unwrap();
        queue.submit_with(&For::<STORED>(number), later().stored()).await.unwrap();
        queue.submit_with(&For::<LIMITED>(number), later()).await.unwrap();
        queue.submit_with(&For::<BATCHED>(number), later()).await.unwrap();
        queue.submit_with(&For::<ONCE>(number), later()).await.unwrap();
        queue.submit_with(&For::<CALLER>(number), later()).await.unwrap();
        handle.get().await.unwrap().start_saga("put", &number.to_string(), &number).await.unwrap();
    }
    pay(own, 0..MESSAGES.into()).await;
    let requests = Address::queue(world.naming().rpc_queue("rows"));
    tokio::spawn(async move {
        sleep(SECOND).await;
        for number in 0..MESSAGES {
            bus.publish(&Created { order: number.into() }).await.unwrap();
            let body = format!(r#"{{"method":"put","params":["unanswered",{number}]}}"#);
            let request = Message::new(body).with_content_type("application/json");
            publish(&*transport, requests.clone(), request).await;
        }
    });
    running
}

fn parts_that_name(running: &RunningService, cause: &str) -> Vec<String> {
    let problems = running.monitor().health().problems.into_iter();
    problems.filter(|it| it.message.contains(cause)).filter_map(|it| it.part).collect()
}

async fn assert_all_done_once(running: RunningService, work: &Work) {
    sleep(2 * MINUTE).await;
    for kind in QUEUES.into_iter().take(TICK).chain(OTHERS) {
        assert_eq!(sorted(work.numbers(kind)), (0..MESSAGES).collect::<Vec<_>>(), "{kind}");
    }
    assert!(!work.numbers("tick").is_empty());
    let health = running.monitor().health();
    assert_eq!(health.problems, []);
    for part in health.parts {
        assert_eq!(part.stats.dead_lettered, 0, "{}", part.part);
    }
    assert!(running.stop().await.is_clean());
}

async fn all_work_outlasts_ten_minutes_without_its_store(world: &World) {
    for (status, cause) in [
        (NO_LOGIN, "may not log in"),
        (Status::ReadOnly, "read-only"),
        (Status::Refusing(ErrorKind::Unavailable, "too many connections"), "too many connections"),
    ] {
        let (database, store) = Database::new(world.transport().await.env());
        let work = Work::new(&store);
        let running = start_all(world, &store, &work).await;
        sleep(SECOND / 2).await;
        database.set(status);
        for _ in 0..10 {
            sleep(MINUTE).await;
            assert!(!parts_that_name(&running, cause).is_empty(), "{cause}");
        }
        assert_eq!(work.done.len(), 0);
        database.set(Status::Up);
        assert_all_done_once(running, &work).await;
    }
}

/// As after the loss of a grant on one table, which the probe of the store does not use.
async fn start_with_refused_handlers(
    world: &World,
) -> (Arc<HookedStore<Database>>, Work, RunningService) {
    let env = world.transport().await.env().clone();
    let (database, store) = Database::new(&env);
    database.set(NO_LOGIN);
    let (own, work): (Arc<dyn Store>, _) = (Arc::new(InMemoryStore::new(env)), Work::new(&store));
    let running = start_all(world, &own, &work).await;
    (database, work, running)
}

async fn all_work_waits_if_only_its_handler_is_refused(world: &World) {
    let (database, work, running) = start_with_refused_handlers(world).await;
    sleep(10 * MINUTE).await;
    let parts = parts_that_name(&running, "may not log in").join(", ");
    for part in ["plain", "stored", "limited", "batched", "once", "ordered", "rows", "sales"] {
        assert!(parts.contains(part), "{part} is not among {parts}");
    }
    // The cause of sagas is that of their last step, which may be a call.
    assert!(
        parts_that_name(&running, "a store or the broker has failed").concat().contains("saga")
    );
    // A caller learns of the outage, but not of its details.
    assert!(!parts.contains("caller"), "{parts}");
    assert!(parts_that_name(&running, "see the log of the service").concat().contains("caller"));
    database.set(Status::Up);
    assert_all_done_once(running, &work).await;
}

async fn waiting_work_holds_up_no_stop(world: &World) {
    for time in [8 * SECOND, 2 * MINUTE] {
        let (_database, _work, running) = start_with_refused_handlers(world).await;
        sleep(time).await;
        let start = Env::system().now();
        let report = running.stop().await;
        assert!(report.is_clean(), "{report:?}");
        assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
    }
}

async fn a_message_at_fault_does_not_wait(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let worker = world.worker().on(move |_: Job, _| {
        let (store, key) = (Arc::clone(&store), "k".repeat(MAX_KEY_BYTES + 1));
        async move { Ok(store.commit(Changes::new().item(ItemChange::put("row", key, ""))).await?) }
    });
    let exchange = Otherwise::Send(vec![Route::exchange(world.name("never"), "key")]);
    let router =
        Router::new(input(world, "orders").retry(RetryPolicy::never())).otherwise(exchange);
    let _running = service(&transport).worker(worker).router(router).start().await.unwrap();
    world.submit(&transport, [1]).await;
    publish(&*transport, Address::queue(world.name("orders")), Message::new("{}")).await;
    for queue in [world.job_queue(), world.name("orders")] {
        let dead = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
        assert_eq!(dead[0].attempts(), Some(1));
    }
}

async fn waiting_messages_make_way_for_others(world: &World) {
    let transport = world.transport().await;
    let (database, store) = Database::new(transport.env());
    database.set(NO_LOGIN);
    let (work, others) = (Work::new(&store), Log::default());
    let log = others.clone();
    let worker = world.worker().concurrency(1).on(move |job: Job, _| {
        let commit = (job.number < 5).then(|| work.commit("job", []));
        if commit.is_none() {
            log.push(job.number);
        }
        async { if let Some(commit) = commit { commit.await } else { Ok(()) } }
    });
    let _running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..=5).await;
    sleep(2 * VISIBLE).await;
    assert_eq!(others.items(), [5]);
}

async fn a_waiting_task_runs_once_after_a_lost_connection(world: &World) {
    let (connection, other) = (world.connect().await, world.transport().await);
    let transport = Arc::clone(&connection.transport);
    let (database, store) = Database::new(transport.env());
    let work = Work::new(&store);
    let _running = work.worker::<PLAIN>().delivery_limit(5).start(&transport).await.unwrap();
    for (number, time) in [(1, 2 * SECOND), (2, 9 * SECOND)] {
        database.set(NO_LOGIN);
        world.work_queue(&other).await.submit(&For::<PLAIN>(number)).await.unwrap();
        sleep(time).await;
        connection.cut().await;
        sleep(VISIBLE).await;
        database.set(Status::Up);
        sleep(2 * MINUTE).await;
    }
    assert_eq!(work.numbers("plain"), [1, 2]);
}

async fn a_silent_broker_uses_up_no_handler_timeout(world: &World) {
    let (transport, done) = (world.transport().await, Log::default());
    let (bus, log) = (world.bus(&transport).await, done.clone());
    let worker = impatient("plain").handler_timeout(5 * SECOND).on(move |_: For<PLAIN>, _| {
        let (bus, log) = (bus.clone(), log.clone());
        async move {
            sleep(SECOND).await;
            bus.publish(&Paid { order: 1 }).await?;
            log.push(());
            Ok(())
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.work_queue(&transport).await.submit(&For::<PLAIN>(1)).await.unwrap();
    world.begin(Fault::Alarm).await;
    sleep(10 * MINUTE).await;
    world.end(Fault::Alarm).await;
    sleep(2 * MINUTE).await;
    assert_eq!((done.len(), running.stats().dead_lettered), (1, 0));
}

async fn routers_wait_for_a_full_destination(world: &World) {
    let (transport, full) = (world.transport().await, world.name("full"));
    let queue =
        Queue::classic(full.clone()).with_max_length(1).with_overflow(Overflow::RejectPublish);
    declare_queue(&*transport, queue).await;
    publish(&*transport, Address::queue(full.clone()), Message::new("first")).await;
    let (input, to) =
        (|name| input(world, name).retry(RetryPolicy::never()), Route::queue(full.clone()));
    let router = Router::new(input("orders")).otherwise(Otherwise::Send(vec![to.clone()]));
    let aggregator = Aggregator::new(input("parts"), Completion::Parts, to);
    let running = service(&transport).router(router).aggregator(aggregator).start().await.unwrap();
    let part = Message::new("1")
        .with_content_type("application/json")
        .with_message_id("a/0")
        .with_header(headers::PART_OF, "a")
        .with_header(headers::PART, 0_i64)
        .with_header(headers::PARTS, 1_i64);
    for name in ["orders", "parts"] {
        publish(&*transport, Address::queue(world.name(name)), part.clone()).await;
    }
    eventually(|| parts_that_name(&running, "rejected the message"), |it| it.len() == 2).await;
    for _ in 0..3 {
        take(&*transport, &full).await;
    }
    assert!(running.stop().await.is_clean());
}

//! The store of idempotency keys is down.

use std::{sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Context, Deduplicate, ErrorClass, HandlerError, RetryPolicy, RpcClient, RpcServer,
    Store, SubmitOptions, Subscription, Worker, idempotency::DurableIdempotencyStore,
    store::ItemChange,
};
use postrider_testkit::hooks::HookedStore;
use tokio::time::sleep;

use crate::support::{
    Created, HOUR, Job, Log, Patterns, SECOND, World,
    database::{Database, Status},
    eventually, sorted, tests,
};

tests! {
    in_memory:
        tasks_wait_without_using_up_retries_or_timeouts,
        unique_tasks_wait_and_stay_unique,
        ordered_events_wait_in_their_order,
        a_completion_waits_outside_the_handler_timeout,
        the_handler_timeout_continues_after_a_completion,
        a_commit_that_fails_in_an_outage_is_no_failure,
        a_key_is_stored_after_the_outage,
        a_waiting_task_does_not_delay_a_stop,
        callers_receive_an_error_or_their_reply_in_time;
}

const MINUTE: Duration = Duration::from_secs(60);

struct Setup {
    transport: Arc<dyn Transport>,
    database: Arc<HookedStore<Database>>,
    store: Arc<dyn Store>,
    log: Log<u32>,
}

impl Setup {
    async fn new(world: &World) -> Self {
        let transport = world.transport().await;
        let (database, store) = Database::new(transport.env());
        Self { transport, database, store, log: Log::default() }
    }

    fn deduplicate(&self) -> Deduplicate {
        Deduplicate::by_message_id().durable(&self.store)
    }

    /// A worker without retries that logs its jobs, and then runs `handle`.
    fn worker<F>(
        &self,
        handle: impl Fn(Arc<dyn Store>, Context) -> F + Send + Sync + 'static,
    ) -> Worker
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let (log, store) = (self.log.clone(), Arc::clone(&self.store));
        Worker::new("job").retry(no_retries()).handler_timeout(3 * SECOND).on(
            move |job: Job, context| {
                log.push(job.number);
                handle(Arc::clone(&store), context)
            },
        )
    }

    /// Also waits until work should have resumed.
    async fn outage(&self, duration: Duration) {
        self.database.set(Status::Down);
        sleep(duration).await;
        self.database.set(Status::Up);
        sleep(10 * SECOND).await;
    }
}

fn no_retries() -> RetryPolicy {
    RetryPolicy::default().with_immediate(0).with_delayed(0)
}

async fn succeed(_: Arc<dyn Store>, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

async fn tasks_wait_without_using_up_retries_or_timeouts(world: &World) {
    for (consumer_timeout, outage) in [(HOUR, 2 * HOUR), (MINUTE, 10 * MINUTE)] {
        let setup = Setup::new(world).await;
        let worker = setup.worker(succeed).with(setup.deduplicate()).concurrency(2);
        let running =
            worker.consumer_timeout(consumer_timeout).start(&setup.transport).await.unwrap();
        setup.database.set(Status::Down);
        world.submit(&setup.transport, 0..5).await;
        setup.outage(outage).await;
        assert_eq!(sorted(setup.log.items()), [0, 1, 2, 3, 4], "{:?}", running.stats());
        assert_eq!((running.stats().retried, running.stats().dead_lettered), (0, 0));
        running.stop(SECOND).await;
    }
}

async fn unique_tasks_wait_and_stay_unique(world: &World) {
    let setup = Setup::new(world).await;
    let keys = DurableIdempotencyStore::new(&setup.store).with_env(setup.transport.env());
    let tasks = world.work_queue(&setup.transport).await;
    for number in [1, 2] {
        tasks.submit_with(&Job { number }, SubmitOptions::default().unique("7")).await.unwrap();
    }
    sleep(SECOND).await;
    setup.database.set(Status::Down);
    let worker = setup.worker(succeed).idempotency_store(Arc::new(keys));
    let running = worker.start(&setup.transport).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(setup.log.len(), 0);
    setup.outage(10 * MINUTE).await;
    assert_eq!((setup.log.len(), running.stats().duplicates), (1, 1));
}

async fn ordered_events_wait_in_their_order(world: &World) {
    let setup = Setup::new(world).await;
    let (bus, handled) = (world.bus(&setup.transport).await, Log::default());
    let log = handled.clone();
    let subscription = Subscription::durable("billing", "orders").ordered_by_key(1);
    let subscription = subscription.retry(no_retries()).with(setup.deduplicate());
    let handle = move |_: Created, context: Context| {
        log.push(context.message_id().unwrap().to_owned());
        async { Ok(()) }
    };
    let _running = bus.subscribe(subscription.on(handle)).await.unwrap();
    setup.database.set(Status::Down);
    let mut published = Vec::new();
    for _ in 0..5 {
        published.push(bus.publish(&Created { order: 7 }).await.unwrap().to_string());
    }
    setup.outage(HOUR).await;
    assert_eq!(handled.items(), published);
}

/// Commits a payment with its key, after a second before and one after the completion.
async fn pay(store: Arc<dyn Store>, context: Context) -> Result<(), HandlerError> {
    sleep(SECOND).await;
    let changes = context.completion().await?.reply(&())?;
    sleep(SECOND).await;
    let payment = ItemChange::put("payment", context.env().new_id().to_string(), "");
    Ok(store.commit(changes.item(payment)).await?)
}

/// Returns how often the handler has run, if the outage begins this long after its start.
async fn runs_of_a_payment(world: &World, start: Duration, outage: Duration) -> usize {
    let setup = Setup::new(world).await;
    let running =
        setup.worker(pay).with(setup.deduplicate()).start(&setup.transport).await.unwrap();
    world.submit(&setup.transport, [1]).await;
    sleep(start).await;
    setup.outage(outage).await;
    let stats = running.stats();
    assert_eq!((stats.acked, stats.retried, stats.dead_lettered), (1, 0, 0));
    assert_eq!(setup.store.count_items("payment").await.unwrap(), 1);
    running.stop(SECOND).await;
    setup.log.len()
}

async fn a_completion_waits_outside_the_handler_timeout(world: &World) {
    assert_eq!(runs_of_a_payment(world, SECOND / 2, MINUTE).await, 1);
    assert_eq!(runs_of_a_payment(world, SECOND / 2, 20 * MINUTE).await, 2);
}

async fn a_commit_that_fails_in_an_outage_is_no_failure(world: &World) {
    assert_eq!(runs_of_a_payment(world, 3 * SECOND / 2, MINUTE).await, 2);
}

async fn the_handler_timeout_continues_after_a_completion(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker(async |store, context| {
        sleep(2 * SECOND).await;
        pay(store, context).await
    });
    let worker = worker.handler_timeout(7 * SECOND / 2).with(setup.deduplicate());
    let running = worker.start(&setup.transport).await.unwrap();
    world.submit(&setup.transport, [1]).await;
    sleep(SECOND).await;
    setup.outage(MINUTE).await;
    assert_eq!(running.stats().dead_lettered, 1);
    assert_eq!(setup.store.count_items("payment").await.unwrap(), 0);
}

async fn a_key_is_stored_after_the_outage(world: &World) {
    let setup = Setup::new(world).await;
    let worker = setup.worker(async |_, _| {
        sleep(SECOND).await;
        Ok(())
    });
    let deduplicate = Deduplicate::by(|_| Some("same".to_owned())).durable(&setup.store);
    let running = worker.with(deduplicate).start(&setup.transport).await.unwrap();
    world.submit(&setup.transport, [1]).await;
    sleep(SECOND / 2).await;
    setup.outage(MINUTE).await;
    world.submit(&setup.transport, [2]).await;
    eventually(|| running.stats().acked, |acked| *acked == 2).await;
    assert_eq!(setup.log.items(), [1]);
}

async fn a_waiting_task_does_not_delay_a_stop(world: &World) {
    let setup = Setup::new(world).await;
    let running =
        setup.worker(pay).with(setup.deduplicate()).start(&setup.transport).await.unwrap();
    world.submit(&setup.transport, [1]).await;
    sleep(SECOND / 2).await;
    setup.database.set(Status::Down);
    world.submit(&setup.transport, [2]).await;
    sleep(MINUTE).await;
    let start = setup.transport.env().now();
    running.stop(MINUTE).await;
    assert!(setup.transport.env().now() - start < SECOND);
    crate::support::wait_for_ready(&*setup.transport, "job", 2).await;
}

async fn callers_receive_an_error_or_their_reply_in_time(world: &World) {
    let Setup { transport, database, store, .. } = Setup::new(world).await;
    let failing = Arc::clone(&database);
    let handle = move |commits: bool, context: Context| {
        failing.set(if commits { Status::Down } else { Status::Silent });
        async move { if commits { context.completion().await.map(drop) } else { Ok(()) } }
    };
    let server = RpcServer::new("bank").idempotent_with(&store).method_named("pay", handle);
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    for (before, commits, expected) in [
        (Status::Down, false, Err(ErrorClass::Unavailable)),
        (Status::Up, true, Err(ErrorClass::Unavailable)),
        (Status::Up, false, Ok(())),
    ] {
        database.set(before);
        let options = CallOptions::default().with_idempotency_key(format!("{before:?} {commits}"));
        let result = client.call_named("bank", "pay", &commits, options).await;
        assert_eq!(result.map_err(|error| error.class()), expected);
    }
}

//! Messages of a type that only the next release knows.

use std::{sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::{
    Context, KeyFailure, Running, Service, Store, StoredStatus, SubmitOptions, Subscription, Task,
    WorkQueue, Worker, codes, consumer::Unhandled, message::headers, store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::support::{
    Created, Job, Log, Patterns, SECOND, TestTransport, World, eventually, eventually_async, ready,
    sorted, tests, wait_for_dead_letters,
};

tests! {
    any_broker:
        a_new_task_waits_for_the_next_release,
        a_new_event_waits_for_the_next_release,
        a_canary_gets_all_of_its_tasks,
        a_canary_gets_the_partition_with_its_event,
        dropping_waits_for_the_tasks_that_visit_an_instance,
        an_operator_counts_returns_and_drops_waiting_tasks;
    in_memory:
        dropping_waits_for_visits_that_no_count_shows,
        dropping_says_that_a_busy_queue_may_hold_more,
        a_slow_canary_keeps_its_tasks_unless_the_wait_is_set,
        an_instance_that_takes_turns_in_vain_calls_the_canary,
        waiting_tasks_stay_out_of_their_queue_and_are_not_lost,
        a_task_that_no_release_knows_is_a_problem_and_then_a_dead_letter,
        an_ordered_key_waits_with_its_new_event,
        ordered_events_that_no_release_knows_share_one_wait;
}

#[derive(Debug, Serialize, Deserialize)]
struct Novelty(u32);

impl Task for Novelty {
    const TYPE: &'static str = "novelty";
    const QUEUE: &'static str = Job::QUEUE;
}

#[derive(Debug, Serialize, Deserialize)]
struct Refunded {
    order: u64,
}

impl postrider_patterns::Event for Refunded {
    const TYPE: &'static str = "order.refunded";

    fn aggregate_id(&self) -> Option<std::borrow::Cow<'_, str>> {
        Some(self.order.to_string().into())
    }
}

fn old_worker(world: &World) -> Worker {
    world.worker().concurrency(1).prefetch(1).delivery_limit(3).on(|_: Job, _| async { Ok(()) })
}

async fn a_new_task_waits_for_the_next_release(world: &World) {
    let (transport, handled) = (world.transport().await, Log::default());
    let old = old_worker(world).start(&transport).await.unwrap();
    world.work_queue(&transport).await.submit_all(&[Novelty(1), Novelty(2)]).await.unwrap();
    world.submit(&transport, 0..5).await;
    eventually(|| old.stats(), |it| it.acked == 5 && it.postponed >= 8).await;
    let log = handled.clone();
    let new = old_worker(world).on(move |Novelty(number), context: Context| {
        assert!(context.message().headers.get(headers::WAITED_MS).is_none());
        log.push((number, context.attempt()));
        async { Ok(()) }
    });
    let _new = new.start(&transport).await.unwrap();
    assert_eq!(old.stats().dead_lettered, 0);
    old.stop(30 * SECOND).await;
    let handled = sorted(eventually(|| handled.items(), |it| it.len() == 2).await);
    // Visits raise no attempt, but the stop returns a scout that is in the prefetch.
    assert!(matches!(handled[..], [(1, 1 | 2), (2, 1)] | [(1, 1), (2, 2)]), "{handled:?}");
}

async fn a_task_that_no_release_knows_is_a_problem_and_then_a_dead_letter(world: &World) {
    let transport = world.transport().await;
    let service = Service::new("jobs", &transport).worker(old_worker(world)).start().await.unwrap();
    let problems = || service.monitor().health().problems;
    world.work_queue(&transport).await.submit(&Novelty(1)).await.unwrap();
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    sleep(Duration::from_secs(599)).await;
    assert_eq!(dead_letters.count().await.unwrap(), 0);
    assert!(problems().iter().any(|it| it.message.contains("'novelty'")), "{:?}", problems());
    sleep(2 * SECOND).await;
    assert_eq!(dead_letters.count().await.unwrap(), 1);
    assert_eq!(wait_for_dead_letters(&dead_letters, 1).await[0].code(), Some(codes::UNKNOWN_TASK));
    sleep(60 * SECOND).await;
    assert!(!problems().iter().any(|it| it.message.contains("this instance")), "{:?}", problems());
}

fn new_worker(world: &World, handled: &Log<u32>, time: Duration) -> Worker {
    let log = handled.clone();
    old_worker(world).on(move |Novelty(number), _| {
        log.push(number);
        async move {
            sleep(time).await;
            Ok(())
        }
    })
}

async fn start_many(
    count: usize,
    worker: impl Fn() -> Worker,
    on: &Arc<dyn Transport>,
) -> Vec<Running> {
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(worker().start(on).await.unwrap());
    }
    all
}

fn novelties(count: u32) -> Vec<Novelty> {
    (0..count).map(Novelty).collect()
}

async fn an_instance_that_takes_turns_in_vain_calls_the_canary(world: &World) {
    let (transport, handled) = (world.transport().await, Log::default());
    let queue = world.work_queue(&transport).await;
    // The old instance takes turns, because it has handled a task that had waited.
    let other =
        world.worker().on(|_: Novelty, _| async { Ok(()) }).start(&transport).await.unwrap();
    world.submit(&transport, 0..1).await;
    sleep(3 * SECOND).await;
    other.stop(SECOND).await;
    let old = old_worker(world).start(&transport).await.unwrap();
    eventually(|| old.stats(), |it| it.acked == 1).await;
    // It has sent the first scout for this type, before the canary runs.
    queue.submit(&Novelty(0)).await.unwrap();
    let room = Unhandled::of(&transport, world.job_queue());
    eventually_async(
        async || room.remove_all_or_explain().await.unwrap().0,
        |removed| *removed == 1,
    )
    .await;
    let _canary = new_worker(world, &handled, Duration::ZERO).start(&transport).await.unwrap();
    sleep(3 * SECOND).await;
    queue.submit_all(&novelties(4)).await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(sorted(handled.items()), [0, 1, 2, 3]);
}

async fn a_canary_gets_all_of_its_tasks(world: &World) {
    let (transport, handled) = (world.transport().await, Log::default());
    let _canary = new_worker(world, &handled, Duration::ZERO).start(&transport).await.unwrap();
    let _old = start_many(9, || old_worker(world), &transport).await;
    world.work_queue(&transport).await.submit_all(&novelties(200)).await.unwrap();
    let all = eventually(|| handled.items(), |it| it.len() >= 200).await;
    assert_eq!(sorted(all), (0..200).collect::<Vec<_>>());
}

async fn a_slow_canary_keeps_its_tasks_unless_the_wait_is_set(world: &World) {
    let transport = world.transport().await;
    for is_set in [false, true] {
        let handled = Log::default();
        let with_wait =
            |worker: Worker| if is_set { worker.wait_for_handler(600 * SECOND) } else { worker };
        let canary =
            with_wait(new_worker(world, &handled, 300 * SECOND)).start(&transport).await.unwrap();
        let old = start_many(3, || with_wait(old_worker(world)), &transport).await;
        world.work_queue(&transport).await.submit_all(&novelties(8)).await.unwrap();
        sleep(2_700 * SECOND).await;
        let dead: u64 = old.iter().map(|it| it.stats().dead_lettered).sum();
        assert_eq!((dead > 0, handled.len() + dead as usize), (is_set, 8));
        canary.stop(SECOND).await;
    }
}

async fn waiting_tasks_stay_out_of_their_queue_and_are_not_lost(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let old = old_worker(world).store(&store).start(&transport).await.unwrap();
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    let ids =
        queue.submit_all_with(&novelties(500), SubmitOptions::default().stored()).await.unwrap();
    sleep(300 * SECOND).await;
    // Each has been delivered once, and the rest are the visits of scouts.
    assert!(old.stats().postponed < 1_200, "{:?}", old.stats());
    let task = queue.tasks().unwrap().get(&ids[499]).await.unwrap().unwrap();
    assert_eq!(task.status, StoredStatus::Queued);
    sleep(400 * SECOND).await;
    assert_eq!(old.stats().dead_lettered, 500);
}

async fn an_operator_counts_returns_and_drops_waiting_tasks(world: &World) {
    let transport = world.transport().await;
    let unhandled = Unhandled::of(&transport, world.job_queue());
    assert_eq!((unhandled.count().await.unwrap(), unhandled.remove_all().await.unwrap()), (0, 0));
    world.work_queue(&transport).await.submit_all(&novelties(20)).await.unwrap();
    let set_aside = async || {
        let old = old_worker(world).start(&transport).await.unwrap();
        // One may be a scout.
        eventually_async(async || unhandled.count().await.unwrap(), |it| *it >= 19).await;
        old.stop(30 * SECOND).await;
    };
    set_aside().await;
    assert!(unhandled.requeue().await.unwrap() >= 18);
    eventually_async(async || unhandled.count().await.unwrap(), |it| *it == 0).await;
    set_aside().await;
    world.submit(&transport, 0..3).await;
    let (removed, doubt) = unhandled.remove_all_or_explain().await.unwrap();
    assert_eq!(doubt.is_none(), transport.capabilities().uncounted_release);
    if doubt.is_none() {
        // A stop can leave a scout in both queues.
        assert!(removed >= 20, "{removed}");
        let ready = async || ready(&*transport, &world.job_queue()).await;
        eventually_async(ready, |it| *it == 3).await;
    }
}

async fn dropping_waits_for_the_tasks_that_visit_an_instance(world: &World) {
    drop_beside_an_instance(world, world.transport().await).await;
}

async fn dropping_waits_for_visits_that_no_count_shows(world: &World) {
    drop_beside_an_instance(world, TestTransport::counting_only_ready(world.transport().await))
        .await;
}

async fn drop_beside_an_instance(world: &World, operator: Arc<dyn Transport>) {
    let transport = world.transport().await;
    let old = old_worker(world).start(&transport).await.unwrap();
    let unhandled = Unhandled::of(&operator, world.job_queue());
    world.work_queue(&transport).await.submit_all(&novelties(10)).await.unwrap();
    eventually_async(async || unhandled.count().await.unwrap(), |it| *it >= 9).await;
    assert_eq!(unhandled.remove_all_or_explain().await.unwrap(), (10, None));
    old.stop(30 * SECOND).await;
}

async fn dropping_says_that_a_busy_queue_may_hold_more(world: &World) {
    let transport = world.transport().await;
    let slow = world.worker().concurrency(1).prefetch(1).on(async |_: Job, _| {
        sleep(100 * SECOND).await;
        Ok(())
    });
    let _old = slow.start(&transport).await.unwrap();
    world.work_queue(&transport).await.submit_all(&novelties(5)).await.unwrap();
    world.submit(&transport, 0..1).await;
    sleep(SECOND).await;
    let unhandled = Unhandled::of(&transport, world.job_queue());
    let error = unhandled.remove_all().await.unwrap_err().to_string();
    assert!(
        error.contains("too busy") && error.contains("removed") && error.contains('4'),
        "{error}"
    );
}

type Events = Log<(&'static str, u64)>;

fn old_release(subscription: Subscription, log: &Events) -> Subscription {
    let log = log.clone();
    subscription.on(move |event: Created, _| {
        log.push(("created", event.order));
        async { Ok(()) }
    })
}

fn new_release(subscription: Subscription, log: &Events) -> Subscription {
    let log = log.clone();
    old_release(subscription, &log).on(move |event: Refunded, _| {
        log.push(("refunded", event.order));
        async { Ok(()) }
    })
}

/// Publishes a new event and an old one for order 1, and an old one for order 2. Replaces the old release after it has
/// handled `handled_by_old` of them.
async fn deploy(
    (world, transport): (&World, &Arc<dyn Transport>),
    subscription: impl Fn() -> Subscription,
    handled_by_old: usize,
) -> Vec<(&'static str, u64)> {
    let (bus, log) = (world.bus(transport).await, Events::default());
    // It adds the binding.
    bus.subscribe(new_release(subscription(), &log)).await.unwrap().stop(30 * SECOND).await;
    let old = bus.subscribe(old_release(subscription(), &log)).await.unwrap();
    bus.publish(&Refunded { order: 1 }).await.unwrap();
    bus.publish_all(&[Created { order: 1 }, Created { order: 2 }]).await.unwrap();
    let stats = eventually(|| old.stats(), |it| it.postponed >= 3 && log.len() >= handled_by_old);
    assert_eq!((stats.await.dead_lettered, log.len()), (0, handled_by_old));
    old.stop(30 * SECOND).await;
    let _new = bus.subscribe(new_release(subscription(), &log)).await.unwrap();
    eventually(|| log.items(), |events| events.len() == 3).await
}

async fn a_new_event_waits_for_the_next_release(world: &World) {
    let subscription = || Subscription::durable("billing", "orders").unordered().concurrency(1);
    let events = deploy((world, &world.transport().await), subscription, 2).await;
    assert_eq!(events, [("created", 1), ("created", 2), ("refunded", 1)]);
}

async fn an_ordered_key_waits_with_its_new_event(world: &World) {
    let subscription = || Subscription::durable("billing", "orders").ordered_by_key(1);
    let events = deploy((world, &world.transport().await), subscription, 1).await;
    assert_eq!(events, [("created", 2), ("refunded", 1), ("created", 1)]);
}

async fn a_canary_gets_the_partition_with_its_event(world: &World) {
    // Otherwise instances keep their partitions.
    if !world.transport().await.capabilities().uncounted_release {
        return;
    }
    let (log, mut instances) = (Events::default(), Vec::new());
    for release in [old_release, old_release, old_release, new_release] {
        let subscription = Subscription::durable("billing", "orders").ordered_by_key(1);
        let bus = world.bus(&world.transport().await).await;
        instances.push(bus.subscribe(release(subscription, &log)).await.unwrap());
    }
    let bus = world.bus(&world.transport().await).await;
    bus.publish(&Refunded { order: 1 }).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    let events = eventually(|| log.items(), |events| events.len() == 2).await;
    assert_eq!(events, [("refunded", 1), ("created", 1)]);
}

async fn ordered_events_that_no_release_knows_share_one_wait(world: &World) {
    let (bus, log) = (world.bus(&world.transport().await).await, Events::default());
    let subscription = || {
        let ordered = Subscription::durable("billing", "orders").ordered_by_key(1);
        ordered.key_failure(KeyFailure::SkipAhead)
    };
    bus.subscribe(new_release(subscription(), &log)).await.unwrap().stop(SECOND).await;
    let old = bus.subscribe(old_release(subscription(), &log)).await.unwrap();
    bus.publish_all(&[1; 3].map(|order| Refunded { order })).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    sleep(601 * SECOND).await;
    assert_eq!((old.stats().dead_lettered, log.items()), (3, vec![("created", 1)]));
}

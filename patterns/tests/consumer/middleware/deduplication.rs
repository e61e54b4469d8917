use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::{Address, Transport};
use postrider_patterns::{
    Changes, Context, Deduplicate, ErrorClass, Event, HandlerError, InMemoryIdempotencyStore,
    Running, Store, Subscription, headers,
    store::{InMemoryStore, ItemChange},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{deduplicate_by_params, start_slow_worker};
use crate::support::{Job, Log, Patterns, SECOND, World, eventually, publish, sorted, take, tests};

tests! {
    any_broker:
        drops_duplicates_but_retries_failed_messages;
    in_memory:
        detects_duplicates_by_message_id_or_idempotency_key,
        limits_the_number_and_age_of_stored_keys,
        a_crash_after_the_commit_repeats_no_effect,
        a_handler_that_fails_after_its_commit_has_succeeded,
        a_handler_that_has_lost_its_message_commits_nothing,
        a_message_without_an_id_has_no_effect,
        effects_need_a_durable_store,
        several_handlers_of_an_event_cannot_commit_its_key;
}

async fn drops_duplicates_but_retries_failed_messages(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (handled, deduplicate) = (log.clone(), deduplicate_by_params());
    let worker = world.worker().with(deduplicate.clone()).on(move |job: Job, context: Context| {
        let attempt = context.attempt();
        handled.push((job.number, attempt));
        async move {
            // The duplicate arrives while the first message is handled.
            sleep(SECOND / 10).await;
            match (job.number, attempt) {
                (13, 1) => Err(HandlerError::transient("busy")),
                _ => Ok(()),
            }
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1, 13, 1, 2]).await;
    eventually(|| running.stats(), |stats| (stats.acked, stats.retried) == (4, 1)).await;
    assert_eq!(sorted(log.items()), [(1, 1), (2, 1), (13, 1), (13, 2)]);
    assert_eq!(deduplicate.duplicates(), 1);
}

async fn detects_duplicates_by_message_id_or_idempotency_key(world: &World) {
    let transport = world.transport().await;
    world.submit(&transport, [1]).await;
    let job = take(&*transport, "job").await;
    let with_id = |id: Option<&'static str>| {
        let mut message = job.clone();
        message.message_id = id.map(Into::into);
        message
    };
    let with_key = |id, caller| {
        let message = with_id(Some(id)).with_header(headers::IDEMPOTENCY_KEY, "7");
        message.with_header(headers::CALLER, caller)
    };
    let by_id = [Some("1"), Some("1"), Some("2")].map(with_id).to_vec();
    let by_key = vec![
        with_key("3", "ann"),
        with_key("4", "ann"),
        with_key("5", "bob"),
        with_id(Some(r#""ann" 7"#)),
    ];
    for (deduplicate, messages) in
        [(Deduplicate::by_message_id(), by_id), (Deduplicate::by_idempotency_key(), by_key)]
    {
        let (log, distinct) = (Log::default(), messages.len() - 1);
        for message in messages {
            publish(&*transport, Address::queue("job"), message).await;
        }
        let running = start_slow_worker(&transport, deduplicate.clone(), &log).await;
        sleep(10 * SECOND).await;
        assert_eq!((log.len(), deduplicate.duplicates()), (distinct, 1));
        running.stop(SECOND).await;
    }
}

async fn limits_the_number_and_age_of_stored_keys(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let store = InMemoryIdempotencyStore::default().with_max_keys(2).with_retention(60 * SECOND);
    let deduplicate = deduplicate_by_params().idempotency_store(Arc::new(store));
    let _running = start_slow_worker(&transport, deduplicate.clone(), &log).await;
    // Job 3 replaces the key of job 1.
    for number in [1, 2, 2, 3, 1] {
        world.submit(&transport, [number]).await;
        sleep(2 * SECOND).await;
    }
    sleep(60 * SECOND).await;
    world.submit(&transport, [1]).await;
    sleep(2 * SECOND).await;
    let handled: Vec<_> = log.items().into_iter().map(|(number, _)| number).collect();
    assert_eq!((handled, deduplicate.duplicates()), (vec![1, 2, 3, 1, 1], 1));
}

fn new_store(transport: &Arc<dyn Transport>) -> Arc<dyn Store> {
    Arc::new(InMemoryStore::new(transport.env().clone()))
}

/// Starts a worker that adds a payment for each job, and then runs `then`. The first commit is late by `delay`.
async fn start_payments<F>(
    world: &World,
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    delay: Duration,
    then: impl Fn() -> F + Clone + Send + Sync + 'static,
) -> Running
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let (deduplicate, store) = (Deduplicate::by_message_id().durable(store), Arc::clone(store));
    let worker = world.worker().with(deduplicate).on(move |_: Job, context: Context| {
        let (store, then) = (Arc::clone(&store), then.clone());
        async move {
            let changes = context.completion().await?.reply(&())?;
            let add = |kind| ItemChange::put(kind, context.env().new_id().to_string(), "");
            store.commit(Changes::new().item(add("run"))).await?;
            if count(&store, "run").await == 1 {
                sleep(delay).await;
            }
            store.commit(changes.item(add("payment"))).await?;
            then().await
        }
    });
    worker.start(transport).await.unwrap()
}

async fn count(store: &Arc<dyn Store>, kind: &str) -> u64 {
    store.count_items(kind).await.unwrap()
}

async fn succeed() -> Result<(), HandlerError> {
    Ok(())
}

/// Submits the same job twice, without a message ID if `id` is `None`.
async fn submit_twice(world: &World, transport: &Arc<dyn Transport>, id: Option<&'static str>) {
    world.submit(transport, [1]).await;
    let mut job = take(&**transport, "job").await;
    job.message_id = id.map(Into::into);
    for _ in 0..2 {
        publish(&**transport, Address::queue("job"), job.clone()).await;
    }
}

async fn a_crash_after_the_commit_repeats_no_effect(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let crashing = start_payments(world, &transport, &store, Duration::ZERO, pending).await;
    world.submit(&transport, 0..5).await;
    while count(&store, "payment").await < 5 {
        sleep(SECOND / 100).await;
    }
    let next = start_payments(world, &transport, &store, Duration::ZERO, succeed).await;
    drop(crashing);
    world.submit(&transport, [5]).await;
    eventually(|| next.stats().acked, |acked| *acked == 6).await;
    assert_eq!(count(&store, "payment").await, 6);
}

async fn a_handler_that_fails_after_its_commit_has_succeeded(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    let fail = async || Err(HandlerError::transient("too late"));
    let running = start_payments(world, &transport, &store, Duration::ZERO, fail).await;
    world.submit(&transport, [1]).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!((stats.retried, count(&store, "payment").await), (0, 1));
}

async fn a_handler_that_has_lost_its_message_commits_nothing(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    submit_twice(world, &transport, Some("1")).await;
    // Longer than the lease.
    let running = start_payments(world, &transport, &store, 20 * SECOND, succeed).await;
    eventually(|| running.stats().acked, |acked| *acked == 2).await;
    assert_eq!((count(&store, "run").await, count(&store, "payment").await), (2, 1));
}

async fn a_message_without_an_id_has_no_effect(world: &World) {
    let transport = world.transport().await;
    let store = new_store(&transport);
    submit_twice(world, &transport, None).await;
    let running = start_payments(world, &transport, &store, Duration::ZERO, succeed).await;
    eventually(|| running.stats().dead_lettered, |dead| *dead == 2).await;
    assert_eq!(count(&store, "payment").await, 0);
}

async fn effects_need_a_durable_store(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let errors = log.clone();
    let worker = world.worker().on(move |_: Job, context: Context| {
        let errors = errors.clone();
        async move {
            errors.push(context.completion().await.unwrap_err());
            Ok(())
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    eventually(|| running.stats().acked, |acked| *acked == 1).await;
    let error = &log.items()[0];
    assert_eq!(error.class(), ErrorClass::Unsupported);
    assert!(error.message().contains("Deduplicate::durable"), "{error}");
}

async fn several_handlers_of_an_event_cannot_commit_its_key(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    let deduplicate = Deduplicate::by_message_id().durable(&new_store(&transport));
    let handler = || {
        let errors = log.clone();
        move |_: Counted, context: Context| {
            let errors = errors.clone();
            async move {
                errors.push(context.completion().await.unwrap_err());
                Ok(())
            }
        }
    };
    let subscription = Subscription::durable("service", "twice").unordered().with(deduplicate);
    let running = bus.subscribe(subscription.on(handler()).on(handler())).await.unwrap();
    bus.publish(&Counted {}).await.unwrap();
    eventually(|| running.stats().acked, |acked| *acked == 1).await;
    let errors = log.items();
    assert!(errors.len() == 2 && errors[0].message().contains("several handlers"), "{errors:?}");
}

#[derive(Serialize, Deserialize)]
struct Counted {}

impl Event for Counted {
    const TYPE: &'static str = "counted";
}

//! The broker takes deliveries back after its consumer timeout.

use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::{Address, ConsumerOptions, ErrorKind, Message, Queue, Transport};
use postrider_patterns::{
    CallOptions, Context, HandlerError, RetryPolicy, RpcClient, RpcServer, Subscription, Worker,
    codes,
};
use tokio::{sync::Mutex, time::sleep};

use crate::support::{
    Created, HOUR, Job, Log, Patterns, SECOND, TestTransport, World, declare_queue, eventually,
    in_time, publish, sorted, tests, three_attempts, wait_for_dead_letters, wait_until,
};

tests! {
    any_broker:
        refuses_a_timeout_that_the_broker_cannot_apply;
    not_rabbitmq_4_0:
        revokes_deliveries_and_continues,
        cancels_and_dead_letters_a_task_that_never_ends,
        tasks_that_time_out_in_the_prefetch_complete_once,
        an_ordered_backlog_may_wait_longer_than_the_timeout;
    in_memory:
        an_ordered_handler_has_the_timeout_to_itself,
        another_instance_takes_over_an_ordered_key,
        a_backlog_completes_each_task_once,
        two_instances_never_handle_one_key_at_once,
        a_hanging_task_does_not_use_up_the_retries_of_others,
        attempts_of_other_instances_count,
        an_ordered_event_that_never_ends_blocks_its_key,
        a_worker_can_ask_for_a_longer_timeout,
        a_call_that_never_ends_is_answered_with_the_cause;
}

const LIMIT: Duration = Duration::from_secs(6);

/// Each job takes its number of seconds.
fn sleeping(worker: Worker, completed: &Log<u32>) -> Worker {
    let completed = completed.clone();
    worker.on(move |job: Job, _| {
        let completed = completed.clone();
        async move {
            sleep(job.number * SECOND).await;
            completed.push(job.number);
            Ok(())
        }
    })
}

fn ordered() -> Subscription {
    Subscription::durable("billing", "orders").ordered_by_key(1)
}

/// Connects to a broker that applies [`LIMIT`] to ordered subscriptions too.
async fn with_fixed_timeout(world: &World) -> Arc<dyn Transport> {
    world.memory_transport().broker().set_consumer_timeout(LIMIT);
    TestTransport::with_fixed_timeout(world.transport().await)
}

async fn refuses_a_timeout_that_the_broker_cannot_apply(world: &World) {
    let transport = world.transport().await;
    // Both came with RabbitMQ 4.3.
    let unsupported =
        (!transport.capabilities().uncounted_release).then_some(ErrorKind::Unsupported);
    let invalid = Some(ErrorKind::Invalid);
    for (limit, expected) in
        [(Duration::ZERO, invalid), (Duration::MAX, invalid), (49 * 24 * HOUR, unsupported)]
    {
        let worker = sleeping(world.worker().consumer_timeout(limit), &Log::default());
        let error = worker.start(&transport).await.err();
        assert_eq!(error.map(|error| error.kind()), expected, "{limit:?}");
    }
}

async fn revokes_deliveries_and_continues(world: &World) {
    let (transport, queue) = (world.transport().await, world.name("slow"));
    declare_queue(&*transport, Queue::durable(queue.clone())).await;
    publish(&*transport, Address::queue(queue.clone()), Message::new("x")).await;
    let options = ConsumerOptions::default().with_timeout(2 * SECOND);
    let mut consumer = transport.consumer(&queue, options).await.unwrap();
    let first = in_time(consumer.recv()).await.unwrap().unwrap();
    in_time(first.revocation().unwrap().revoked()).await;
    let second = in_time(consumer.recv()).await.unwrap().unwrap();
    assert_ne!(first.revocation(), second.revocation());
    assert_eq!((second.info().attempt, second.info().failures), (2, 0));
    second.ack();
}

async fn cancels_and_dead_letters_a_task_that_never_ends(world: &World) {
    let (transport, contexts) = (world.transport().await, Log::default());
    let log = contexts.clone();
    let worker = world.worker().retry(RetryPolicy::never()).consumer_timeout(2 * SECOND);
    let worker = worker.on(move |_: Job, context| {
        log.push(context);
        pending()
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    assert_eq!(dead[0].code(), Some(codes::CONSUMER_TIMEOUT));
    let is_cancelled = |context: &Context| context.cancellation().is_cancelled();
    let cancelled = || contexts.items().into_iter().filter(is_cancelled).count() as u64;
    let counts = || (running.stats().revoked, cancelled());
    eventually(counts, |(revoked, cancelled)| *revoked > 0 && revoked == cancelled).await;
}

async fn another_instance_takes_over_an_ordered_key(world: &World) {
    let (transport, contexts) = (with_fixed_timeout(world).await, Log::default());
    let log = contexts.clone();
    let stuck = ordered().on(move |_: Created, context| {
        log.push(context);
        pending()
    });
    let stuck = world.bus(&transport).await.subscribe(stuck).await.unwrap();
    let bus = world.bus(&transport).await;
    for _ in 0..3 {
        bus.publish(&Created { order: 1 }).await.unwrap();
    }
    wait_until(|| contexts.len() > 0).await;
    let next = ordered().on(|_: Created, _| async { Ok(()) });
    let next = world.bus(&transport).await.subscribe(next).await.unwrap();
    eventually(|| next.stats(), |stats| stats.acked == 3).await;
    eventually(|| stuck.stats(), |stats| stats.revoked > 0).await;
    let contexts = contexts.items();
    assert!(contexts[0].cancellation().is_cancelled());
    assert!(contexts.iter().all(|context| context.message_id() == contexts[0].message_id()));
}

async fn tasks_that_time_out_in_the_prefetch_complete_once(world: &World) {
    let (transport, started, completed) = (world.transport().await, Log::default(), Log::default());
    let log = completed.clone();
    let worker = world.worker().concurrency(1).consumer_timeout(3 * SECOND);
    let worker = worker.on(move |job: Job, _| {
        started.push(());
        let (turn, log) = (started.len(), log.clone());
        async move {
            // The timeout finds the second task running and two waiting, however slow the machine is.
            match turn {
                1 => sleep(SECOND / 2).await,
                2 => pending().await,
                _ => {}
            }
            log.push(job.number);
            Ok(())
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, 0..6).await;
    eventually(|| running.stats(), |stats| stats.acked >= 6 && stats.revoked > 0).await;
    running.stop(HOUR).await;
    assert_eq!(sorted(completed.items()), [0, 1, 2, 3, 4, 5]);
}

async fn an_ordered_backlog_may_wait_longer_than_the_timeout(world: &World) {
    let (key, started, mut instances) = (Arc::new(Mutex::new(())), Log::default(), Vec::new());
    for _ in 0..2 {
        let (key, log) = (Arc::clone(&key), started.clone());
        let subscription = ordered().prefetch(8).consumer_timeout(SECOND).handler_timeout(HOUR);
        let subscription = subscription.on(move |_: Created, context| {
            log.push(context.message_id().unwrap().to_owned());
            let alone = Arc::clone(&key).try_lock_owned();
            async move {
                let _alone = alone?;
                sleep(SECOND / 6).await;
                Ok(())
            }
        });
        let bus = world.bus(&world.transport().await).await;
        instances.push(bus.subscribe(subscription).await.unwrap());
    }
    let bus = world.bus(&world.transport().await).await;
    let published = bus.publish_all(&vec![Created { order: 1 }; 15]).await.unwrap();
    wait_until(|| instances.iter().map(|one| one.stats().acked).sum::<u64>() >= 15).await;
    assert_eq!(started.items(), published.iter().map(ToString::to_string).collect::<Vec<_>>());
}

async fn an_ordered_handler_has_the_timeout_to_itself(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let cases =
        [(2, ordered().consumer_timeout(LIMIT), LIMIT), (3, ordered().handler_timeout(HOUR), HOUR)];
    for (order, subscription, limit) in cases {
        let subscription = subscription.retry(RetryPolicy::never()).on(|_: Created, _| pending());
        let running = bus.subscribe(subscription).await.unwrap();
        bus.publish(&Created { order }).await.unwrap();
        sleep(limit.saturating_sub(SECOND)).await;
        assert_eq!(running.stats().dead_lettered, 0);
        sleep(4 * SECOND).await;
        assert_eq!((running.stats().dead_lettered, running.stats().revoked), (1, 0));
        running.stop(SECOND).await;
    }
    let slow = |_: Created, _| async {
        sleep(2 * HOUR).await;
        Ok(())
    };
    let running = bus.subscribe(ordered().on(slow)).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    sleep(3 * HOUR).await;
    assert_eq!(running.stats().acked, 1);
    let error =
        bus.subscribe(ordered().consumer_timeout(Duration::ZERO).on(|_: Created, _| pending()));
    assert_eq!(error.await.unwrap_err().kind(), ErrorKind::Invalid);
}

async fn a_backlog_completes_each_task_once(world: &World) {
    let transport = world.transport().await;
    let worker = || world.worker().retry(RetryPolicy::never()).concurrency(1);
    // Only the default prefetch is lowered.
    for (worker, revoked) in [(worker(), 1), (worker().prefetch(3), 5)] {
        let completed = Log::default();
        let worker = worker.consumer_timeout(LIMIT).handler_timeout(5 * SECOND);
        let running = sleeping(worker, &completed).start(&transport).await.unwrap();
        world.submit(&transport, [4; 6]).await;
        eventually(|| running.stats(), |stats| stats.acked == 6).await;
        sleep(2 * LIMIT).await;
        assert_eq!((completed.len(), running.stats().revoked), (6, revoked));
        running.stop(SECOND).await;
    }
}

async fn two_instances_never_handle_one_key_at_once(world: &World) {
    let (transport, completed) = (with_fixed_timeout(world).await, Log::default());
    let (key, mut instances) = (Arc::new(Mutex::new(())), Vec::new());
    for _ in 0..2 {
        let (key, log) = (Arc::clone(&key), completed.clone());
        let subscription = ordered().retry(RetryPolicy::never());
        let subscription = subscription.on(move |_: Created, context| {
            let (key, log) = (Arc::clone(&key), log.clone());
            async move {
                let _alone = key.try_lock()?;
                sleep(SECOND).await;
                log.push(context.message_id().unwrap().to_owned());
                Ok(())
            }
        });
        instances.push(
            world
                .bus(&with_fixed_timeout(world).await)
                .await
                .subscribe(subscription)
                .await
                .unwrap(),
        );
    }
    let (bus, mut published) = (world.bus(&transport).await, Vec::new());
    for _ in 0..15 {
        published.push(bus.publish(&Created { order: 1 }).await.unwrap().to_string());
    }
    let mut completed =
        eventually(|| completed.items(), |ids| ids.last() == published.last()).await;
    // The sixth event ends at the very moment of the timeout.
    completed.dedup();
    assert_eq!(completed, published);
    assert!(instances.iter().all(|instance| instance.stats().acked > 0));
}

async fn a_hanging_task_does_not_use_up_the_retries_of_others(world: &World) {
    let (transport, completed) = (world.transport().await, Log::default());
    let worker = world.worker().retry(RetryPolicy::never()).consumer_timeout(LIMIT);
    let running = sleeping(worker, &completed).start(&transport).await.unwrap();
    world.submit(&transport, [1_000]).await;
    sleep(3 * SECOND).await;
    world.submit(&transport, [4, 5]).await;
    let stats = eventually(|| running.stats(), |stats| stats.acked == 2).await;
    assert_eq!((stats.revoked, stats.dead_lettered), (3, 1));
    assert_eq!(sorted(completed.items()), [4, 5]);
}

async fn attempts_of_other_instances_count(world: &World) {
    let (transport, mut instances) = (world.transport().await, Vec::new());
    for _ in 0..2 {
        let worker = sleeping(world.worker().consumer_timeout(LIMIT), &Log::default());
        instances.push(worker.start(&transport).await.unwrap());
    }
    world.submit(&transport, [1_000]).await;
    wait_for_dead_letters(&world.dead_letters(&transport, &world.job_queue()), 1).await;
    // The second instance has not seen the first of the three attempts.
    assert_eq!(instances.iter().map(|instance| instance.stats().revoked).sum::<u64>(), 4);
}

async fn an_ordered_event_that_never_ends_blocks_its_key(world: &World) {
    let transport = with_fixed_timeout(world).await;
    let subscription = ordered().retry(three_attempts());
    let running = world
        .bus(&transport)
        .await
        .subscribe(subscription.on(|_: Created, _| pending()))
        .await
        .unwrap();
    let bus = world.bus(&transport).await;
    for _ in 0..2 {
        bus.publish(&Created { order: 1 }).await.unwrap();
    }
    let partition = world.naming().partition_queue(running.queue(), 0);
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &partition), 2).await;
    assert_eq!(
        [dead[0].code(), dead[1].code()],
        [codes::CONSUMER_TIMEOUT, codes::KEY_BLOCKED].map(Some)
    );
    assert_eq!(running.stats().revoked, 3);
}

async fn a_worker_can_ask_for_a_longer_timeout(world: &World) {
    world.memory_transport().broker().set_consumer_timeout(LIMIT);
    let transport = world.transport().await;
    for (worker, expected) in
        [(world.worker(), (0, 3)), (world.worker().consumer_timeout(HOUR), (1, 0))]
    {
        let running = sleeping(worker, &Log::default()).start(&transport).await.unwrap();
        world.submit(&transport, [10]).await;
        let stats =
            eventually(|| running.stats(), |stats| stats.acked + stats.dead_lettered == 1).await;
        assert_eq!((stats.acked, stats.revoked), expected);
        running.stop(SECOND).await;
    }
}

async fn a_call_that_never_ends_is_answered_with_the_cause(world: &World) {
    world.memory_transport().broker().set_consumer_timeout(LIMIT);
    let transport = world.transport().await;
    let hang = |_: u32, _: Context| pending::<Result<u32, HandlerError>>();
    let running =
        RpcServer::new("math").method_named("hang", hang).start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let options = CallOptions::default().with_timeout(HOUR);
    let error = client.call_named::<u32, u32>("math", "hang", &1, options).await.unwrap_err();
    assert_eq!((error.code(), running.stats().revoked), (codes::CONSUMER_TIMEOUT, 1));
}

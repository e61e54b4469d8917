//! Queues that exist with other arguments.

use std::time::Duration;

use postrider_core::{
    Address, ConsumerOptions, ErrorKind, Exchange, Existing, Message, Overflow, Queue, Topology,
};
use postrider_patterns::{
    Context, DeadLetterFilter, HandlerError, RedriveOptions, RetryPolicy, RpcClient, RpcServer,
    Worker, codes, dead_letter_route,
    message::headers,
    routing::{Condition, Route, Router},
};

use crate::support::{
    Gate, HOUR, Job, Log, Patterns, SECOND, TestTransport, World, declare_queue, eventually,
    in_time, int, publish, ready, receive, record_warnings, take, tests, wait_for_dead_letters,
    wait_for_ready,
};

tests! {
    any_broker:
        counts_attempts_on_a_plain_queue,
        counts_attempts_on_the_queue_of_the_specification,
        retries_more_often_than_an_existing_delivery_limit,
        reads_the_arguments_of_an_existing_queue,
        servers_and_routers_adopt_their_queues;
    in_memory:
        copies_keep_their_count_over_a_restart,
        retries_in_the_process_if_a_full_queue_would_lose_a_message,
        retries_in_the_process_outlast_the_consumer_timeout,
        copies_resume_when_a_full_queue_has_room,
        refuses_a_dead_letter_queue_that_reading_would_empty,
        refuses_a_dead_letter_exchange_that_ignores_keys,
        dead_letters_a_message_that_its_queue_would_drop,
        warns_once_of_each_lacking_guarantee,
        names_the_options_that_an_existing_queue_ignores;
}

fn failing(worker: Worker, attempts: &Log<u32>) -> Worker {
    let attempts = attempts.clone();
    worker.on(move |_: Job, context: Context| {
        assert!(context.message().headers.get(headers::RETRIES).is_none());
        attempts.push(context.attempt());
        async { Err(HandlerError::transient("down")) }
    })
}

async fn makes_three_attempts(world: &World, queue: Queue) {
    let (transport, attempts) = (world.transport().await, Log::default());
    declare_queue(&*transport, queue.clone()).await;
    world.submit(&transport, [1]).await;
    let _worker = failing(world.worker(), &attempts).start(&transport).await.unwrap();
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    let letters = wait_for_dead_letters(&dead_letters, 1).await;
    assert_eq!((attempts.items(), letters[0].attempts()), (vec![1, 2, 3], Some(3)));

    let redriven = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(redriven.unwrap().done, 1);
    eventually(|| attempts.len(), |count| *count == 6).await;
    // The queue is unchanged.
    declare_queue(&*transport, queue).await;
}

async fn counts_attempts_on_a_plain_queue(world: &World) {
    makes_three_attempts(world, Queue::classic(world.job_queue())).await;
}

async fn counts_attempts_on_the_queue_of_the_specification(world: &World) {
    let route = dead_letter_route(&world.naming(), &world.job_queue());
    let queue = Queue::classic(world.job_queue()).with_message_ttl(24 * HOUR);
    let dead_letters = Queue::classic(world.naming().dead_letter_queue(&world.job_queue()));
    declare_queue(&*world.transport().await, dead_letters).await;
    makes_three_attempts(world, queue.with_dead_letter(route)).await;
}

async fn retries_more_often_than_an_existing_delivery_limit(world: &World) {
    makes_three_attempts(world, Queue::durable(world.job_queue()).with_delivery_limit(1)).await;
}

async fn reads_the_arguments_of_an_existing_queue(world: &World) {
    let transport = world.transport().await;
    let wanted = Queue::durable(world.name("q"));
    assert_eq!(transport.adopt_queue(&wanted).await.unwrap(), Existing::Missing);
    let route = postrider_core::DeadLetter::to("").with_routing_key("dead");
    for queue in [
        Queue::classic(world.name("a"))
            .with_max_priority(5)
            .with_expires(HOUR)
            .with_max_length(7)
            .with_overflow(Overflow::DropHead),
        Queue::durable(world.name("b")).without_delivery_limit().single_active_consumer(),
        Queue::durable(world.name("c")).with_dead_letter(route).with_at_least_once_dead_letters(),
    ] {
        declare_queue(&*transport, queue.clone()).await;
        let wanted = Queue::durable(queue.name.clone()).with_delivery_limit(3);
        assert_eq!(transport.adopt_queue(&wanted).await.unwrap(), Existing::Found(queue));
        let strict = transport.declare(&Topology::new().queue(wanted)).await.unwrap_err();
        assert_eq!(strict.kind(), ErrorKind::Mismatch);
        assert!(!strict.to_string().contains("delete"), "{strict}");
    }
}

async fn servers_and_routers_adopt_their_queues(world: &World) {
    let transport = world.transport().await;
    let server = || RpcServer::new("users").method_named("get", |id: u32, _| async move { Ok(id) });
    let old = server().max_waiting(5).start(&transport).await.unwrap();
    let _new = server().max_waiting(6).start(&world.transport().await).await.unwrap();
    let _stopped = old.stop(SECOND).await;
    let client = RpcClient::new(&transport).await.unwrap();
    let reply: u32 = client
        .call_named("users", "get", &7, postrider_patterns::CallOptions::default())
        .await
        .unwrap();
    assert_eq!(reply, 7);

    let (input, output) = (world.name("input"), world.name("output"));
    declare_queue(&*transport, Queue::classic(input.clone())).await;
    declare_queue(&*transport, Queue::classic(output.clone())).await;
    let router =
        Router::filter(input.clone(), Condition::is_type("a"), Route::queue(output.clone()));
    let _router = router.start(&transport).await.unwrap();
    publish(&*transport, Address::queue(input), Message::new("1").with_type("a")).await;
    assert_eq!(in_time(take(&*transport, &output)).await.body, "1");
}

async fn copies_keep_their_count_over_a_restart(world: &World) {
    let (transport, attempts, queue) = (world.transport().await, Log::default(), world.job_queue());
    declare_queue(&*transport, Queue::classic(queue.clone())).await;
    world.submit(&transport, [1]).await;
    let policy = RetryPolicy::never().with_delayed(1).with_delay(HOUR, 1.0, HOUR);
    let policy = policy.with_jitter(postrider_patterns::Jitter::None);
    let worker = || failing(world.worker().retry(policy.clone()), &attempts);
    let first = worker().start(&transport).await.unwrap();
    eventually(|| attempts.len(), |count| *count == 1).await;
    assert_eq!(first.stop(SECOND).await.released, 0);

    tokio::time::sleep(HOUR + SECOND).await;
    let copy = receive(&*transport, &queue).await;
    assert_eq!(int(copy.message(), headers::RETRIES), Some(1));
    copy.release();
    let _second = worker().start(&transport).await.unwrap();
    wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    assert_eq!(attempts.len(), 2);
}

async fn retries_in_the_process_if_a_full_queue_would_lose_a_message(world: &World) {
    for overflow in [Overflow::DropHead, Overflow::RejectPublish] {
        let (transport, attempts, name) =
            (world.transport().await, Log::default(), world.job_queue());
        let queue = Queue::classic(name.clone()).with_max_length(1).with_overflow(overflow);
        declare_queue(&*transport, queue.clone()).await;
        let (gate, log) = (Gate::default(), attempts.clone());
        let handler_gate = gate.clone();
        let worker = world.worker().concurrency(1).prefetch(1).on(move |job: Job, _| {
            let (gate, log) = (handler_gate.clone(), log.clone());
            async move {
                log.push(gate.pass(job.number).await?);
                Err::<(), _>(HandlerError::transient("down"))
            }
        });
        let worker = worker.start(&transport).await.unwrap();
        world.submit(&transport, [1]).await;
        gate.wait_for(1).await;
        world.submit(&transport, [2]).await;
        gate.open(6);
        let dead_letters = world.dead_letters(&transport, &name);
        wait_for_dead_letters(&dead_letters, 2).await;
        assert_eq!(attempts.items(), [1, 1, 1, 2, 2, 2], "{overflow}");
        let _stopped = worker.stop(SECOND).await;
        let dead = Queue::durable(dead_letters.queue().to_owned());
        transport.remove(&Topology::new().queue(queue).queue(dead)).await.unwrap();
    }
}

async fn retries_in_the_process_outlast_the_consumer_timeout(world: &World) {
    let (transport, attempts, queue) = (world.transport().await, Log::default(), world.job_queue());
    let dropping = Queue::durable(queue.clone())
        .with_delivery_limit(2)
        .with_max_length(9)
        .with_overflow(Overflow::DropHead);
    let route = dead_letter_route(&world.naming(), &queue);
    declare_queue(&*transport, dropping.with_dead_letter(route).with_overflow(Overflow::DropHead))
        .await;
    world.submit(&transport, [1]).await;
    let policy = RetryPolicy::never().with_delayed(4).with_delay(4 * SECOND, 1.0, 4 * SECOND);
    let policy = policy.with_jitter(postrider_patterns::Jitter::None);
    let worker = failing(world.worker().retry(policy).consumer_timeout(6 * SECOND), &attempts);
    let _worker = worker.start(&transport).await.unwrap();
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    assert_eq!(attempts.len(), 5);
    assert_ne!(letters[0].code(), Some(codes::CONSUMER_TIMEOUT));
}

async fn copies_resume_when_a_full_queue_has_room(world: &World) {
    let (transport, gate, name) = (world.transport().await, Gate::default(), world.job_queue());
    let queue = Queue::classic(name.clone()).with_max_length(1).with_overflow(Overflow::DropHead);
    declare_queue(&*transport, queue.with_overflow(Overflow::RejectPublish)).await;
    let (handler_gate, attempts) = (gate.clone(), Log::default());
    let log = attempts.clone();
    let worker = world.worker().concurrency(1).prefetch(1).on(move |job: Job, context| {
        let gate = handler_gate.clone();
        log.push(context.clone());
        async move {
            gate.pass(job.number).await?;
            Err::<(), _>(HandlerError::transient("down"))
        }
    });
    let worker = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    world.submit(&transport, [2]).await;
    gate.open(6);
    wait_for_dead_letters(&world.dead_letters(&transport, &name), 2).await;
    // Only the second task is retried by copies.
    let attempts = attempts.items();
    let is_copy = attempts.windows(2).map(|two| !std::ptr::eq(two[0].message(), two[1].message()));
    assert!(is_copy.eq([false, false, true, true, true]));
    assert_eq!(worker.stats().retried, 4);
}

async fn refuses_a_dead_letter_queue_that_reading_would_empty(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let dead_letters = world.naming().dead_letter_queue(&world.job_queue());
    declare_queue(&*transport, Queue::durable(dead_letters)).await;
    let counting = TestTransport::claiming(transport.clone(), |it| it.uncounted_release = false);
    let error = gate.handle(world.worker()).start(&counting).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Mismatch);
    assert!(error.message().contains("delivery limit 20"), "{error}");
    let _worker = gate.handle(world.worker()).start(&transport).await.unwrap();
}

async fn refuses_a_dead_letter_exchange_that_ignores_keys(world: &World) {
    let (transport, name) = (world.transport().await, world.naming().dead_letter_exchange());
    for exchange in [Exchange::fanout(name.clone()), Exchange::headers(name)] {
        let topology = Topology::new().exchange(exchange);
        transport.declare(&topology).await.unwrap();
        let error = Gate::default().handle(world.worker()).start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Mismatch, "{error}");
        transport.remove(&topology).await.unwrap();
    }
}

async fn dead_letters_a_message_that_its_queue_would_drop(world: &World) {
    let (transport, gate, queue) = (world.transport().await, Gate::default(), world.job_queue());
    declare_queue(&*transport, Queue::durable(queue.clone()).with_delivery_limit(2)).await;
    world.submit(&transport, [1]).await;
    for _ in 0..2 {
        let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
        let delivery = consumer.recv().await.unwrap().unwrap();
        drop(consumer);
        delivery.retry(Duration::ZERO);
        wait_for_ready(&*transport, &queue, 1).await;
    }
    let _worker = gate.handle(world.worker()).start(&transport).await.unwrap();
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    assert_eq!((letters[0].code(), gate.started()), (Some(codes::DELIVERY_LIMIT), vec![]));
    assert_eq!(ready(&*transport, &queue).await, 0);
}

fn count(lines: &Log<String>, text: &str) -> usize {
    lines.items().iter().filter(|line| line.contains(text)).count()
}

async fn warns_once_of_each_lacking_guarantee(world: &World) {
    let (transport, (lines, _recording)) = (world.transport().await, record_warnings());
    declare_queue(&*transport, Queue::classic(world.job_queue())).await;
    let _worker = failing(world.worker(), &Log::default()).start(&transport).await.unwrap();
    world.submit(&transport, [1, 2]).await;
    tokio::time::sleep(HOUR).await;
    for lack in ["replication", "a delivery limit", "priorities", "the dead-letter route"] {
        assert_eq!(count(&lines, lack), 1, "{lack}: {:?}", lines.items());
    }
    assert_eq!(count(&lines, "lacks a guarantee"), 4);
}

async fn names_the_options_that_an_existing_queue_ignores(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    world.submit(&transport, [1]).await;
    let (lines, _recording) = record_warnings();
    let worker = gate.handle(world.worker()).ttl(HOUR).delivery_limit(9);
    let _worker = worker.start(&transport).await.unwrap();
    assert_eq!(gate.wait_for(1).await, [1]);

    assert_eq!(count(&lines, "`delivery_limit`: it is 9, but the queue keeps 20"), 1);
    assert_eq!(lines.len(), 1, "{:?}", lines.items());
}

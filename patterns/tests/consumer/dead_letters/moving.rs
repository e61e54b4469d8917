use std::time::Duration;

use postrider_core::{Address, ConsumerOptions, ErrorKind, Message, Queue, Transport};
use postrider_patterns::{
    Context, DeadLetterFilter, ErrorClass, HandlerError, RedriveOptions, headers,
};

use super::{add_dead_letters, id, ids};
use crate::support::{
    Job, Log, Patterns, TIMEOUT, World, declare_queue, in_time, receive, sorted, tests,
    wait_for_dead_letters,
};

tests! {
    any_broker:
        redriven_message_is_unchanged_and_counts_attempts_from_one,
        redrive_keeps_other_messages_in_order,
        redrive_does_not_repeat_messages_that_fail_again,
        redrive_respects_rate_and_maximum,
        redrives_to_another_queue,
        reports_messages_that_cannot_be_redriven,
        discards_matching_messages;
    not_rabbitmq_4_0:
        the_window_limits_only_a_peek;
}

async fn take_many(transport: &dyn Transport, queue: &str, count: usize) -> Vec<Message> {
    let mut consumer = transport.consumer(queue, ConsumerOptions::default()).await.unwrap();
    let mut messages = Vec::new();
    while messages.len() < count {
        let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
        messages.push(delivery.message().clone());
        delivery.ack();
    }
    messages
}

async fn redriven_message_is_unchanged_and_counts_attempts_from_one(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let messages = log.clone();
    let worker = world.worker().on(move |_: Job, context: Context| {
        messages.push(context.message().clone());
        async move {
            Err(match context.attempt() {
                3 => HandlerError::invalid("a bug"),
                _ => HandlerError::transient("busy"),
            })
        }
    });
    let running = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    wait_for_dead_letters(&dead_letters, 1).await;
    running.stop(TIMEOUT).await;

    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    let report = report.unwrap();
    assert_eq!((report.done, report.skipped, report.failed, report.unseen), (1, 0, 0, 0));
    assert_eq!(dead_letters.count().await.unwrap(), 0);
    let redriven = in_time(receive(&*transport, &world.job_queue())).await;
    assert_eq!((redriven.info().attempt, redriven.info().failures), (1, 0));
    assert_eq!(*redriven.message(), log.items()[0]);
    assert_eq!(redriven.message().headers.get(headers::ERROR_CLASS), None);
}

async fn redrive_keeps_other_messages_in_order(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 10).await;
    let odd = DeadLetterFilter::all().code("ODD");
    let report = dead_letters.redrive(&odd, RedriveOptions::default()).await.unwrap();
    assert_eq!((report.done, report.skipped, report.unseen), (5, 5, 0));
    assert_eq!(ids(&dead_letters.peek(10).await.unwrap()), [0, 2, 4, 6, 8]);
    let redriven = take_many(&*transport, &world.job_queue(), 5).await;
    assert_eq!(redriven.iter().map(id).collect::<Vec<_>>(), [1, 3, 5, 7, 9]);
}

async fn redrive_does_not_repeat_messages_that_fail_again(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 3).await;
    let worker = world.worker().on(|_: Job, _| async { Err(HandlerError::invalid("never")) });
    let _running = worker.start(&transport).await.unwrap();
    let slowly = RedriveOptions::default().with_rate(10);
    let report = dead_letters.redrive(&DeadLetterFilter::all(), slowly).await.unwrap();
    assert_eq!((report.done, report.unseen), (3, 0));
    let dead = wait_for_dead_letters(&dead_letters, 3).await;
    assert_eq!(sorted(ids(&dead)), [0, 1, 2]);
    assert!(dead.iter().all(|dead| dead.error() == Some("never") && dead.attempts() == Some(1)));
}

async fn redrive_respects_rate_and_maximum(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 8).await;
    let (all, start) = (DeadLetterFilter::all(), transport.env().now());
    let options = RedriveOptions::default().with_rate(20).with_max_messages(5);
    let report = dead_letters.redrive(&all, options).await.unwrap();
    assert_eq!((report.done, report.skipped, report.unseen), (5, 0, 3));
    assert!(transport.env().now() - start >= Duration::from_millis(200));
    assert_eq!(ids(&wait_for_dead_letters(&dead_letters, 3).await), [5, 6, 7]);

    let error = dead_letters.redrive(&all, RedriveOptions::default().with_rate(0)).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Invalid);
    let report =
        dead_letters.redrive(&all, RedriveOptions::default().with_max_messages(0)).await.unwrap();
    assert_eq!((report.done, report.unseen), (0, 3));
}

async fn redrives_to_another_queue(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 2).await;
    let other = world.name("other");
    declare_queue(&*transport, Queue::durable(other.clone())).await;
    let options = RedriveOptions::default().with_address(Address::queue(other.clone()));
    let report = dead_letters.redrive(&DeadLetterFilter::all(), options).await.unwrap();
    assert_eq!(report.done, 2);
    let redriven = take_many(&*transport, &other, 2).await;
    assert_eq!(redriven.iter().map(id).collect::<Vec<_>>(), [0, 1]);
}

async fn reports_messages_that_cannot_be_redriven(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 3).await;
    let missing = RedriveOptions::default().with_address(Address::queue(world.name("missing")));
    let report = dead_letters.redrive(&DeadLetterFilter::all(), missing).await.unwrap();
    assert_eq!((report.done, report.failed, report.unseen), (0, 3, 0));
    assert_eq!(report.failure.map(|error| error.kind()), Some(ErrorKind::Unroutable));
    assert_eq!(ids(&dead_letters.peek(10).await.unwrap()), [0, 1, 2]);
}

async fn discards_matching_messages(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 6).await;
    let report = dead_letters.discard(&DeadLetterFilter::all().code("EVEN")).await.unwrap();
    assert_eq!((report.done, report.skipped, report.unseen), (3, 3, 0));
    assert_eq!(ids(&dead_letters.peek(10).await.unwrap()), [1, 3, 5]);
    let internal = DeadLetterFilter::all().class(ErrorClass::Internal);
    assert_eq!(dead_letters.discard(&internal).await.unwrap().done, 0);
    assert_eq!(dead_letters.discard(&DeadLetterFilter::all()).await.unwrap().done, 3);
    assert_eq!(dead_letters.count().await.unwrap(), 0);
}

async fn the_window_limits_only_a_peek(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 10).await.with_window(3);
    assert_eq!(ids(&dead_letters.peek(10).await.unwrap()), [0, 1, 2]);
    let last = DeadLetterFilter::all().message_id("9");
    let report = dead_letters.discard(&last).await.unwrap();
    assert_eq!((report.done, report.skipped, report.unseen), (1, 9, 0));
    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().done, 9);
    let redriven = take_many(&*transport, &world.job_queue(), 9).await;
    assert_eq!(redriven.iter().map(id).collect::<Vec<_>>(), (0..9).collect::<Vec<_>>());
    assert_eq!(dead_letters.count().await.unwrap(), 0);
}

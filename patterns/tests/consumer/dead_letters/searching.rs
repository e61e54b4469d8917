//! Operations on the whole queue, and beside other readers.

use std::sync::Arc;

use postrider_core::{Address, ConsumerOptions, ErrorKind, Message, Transport};
use postrider_patterns::{
    DeadLetterFilter, DeadLetters, DeadMessage, HandlerError, RedriveOptions, Running, Subscription,
};
use tokio::time::sleep;

use super::{add_dead_letters, id, ids};
use crate::support::{
    Created, Log, Patterns, SECOND, TestTransport, World, eventually, in_time, publish,
    remove_queue, tests, wait_for_ready,
};

tests! {
    not_rabbitmq_4_0:
        whole_queue_operations_pass_the_window_and_keep_the_order;
    any_broker:
        ids_are_derived_and_abbreviated,
        an_edited_event_keeps_its_place_in_its_key;
    in_memory:
        reports_another_reader,
        a_search_ends_at_its_match_only_if_the_broker_can_browse,
        concurrent_changes_do_not_redrive_a_dead_letter_twice,
        a_redrive_ends_when_its_dead_letters_are_purged,
        a_search_does_not_wait_for_a_redrive,
        a_busy_queue_does_not_seem_empty,
        a_reader_does_not_hide_blocked_keys_from_a_starting_subscription,
        an_edited_dead_letter_stays_if_its_copy_fails,
        a_discard_also_deletes_the_originals,
        an_edit_is_not_sent_if_its_original_cannot_be_stored,
        an_edit_continues_if_the_topology_has_no_place_for_originals;
}

async fn all(dead_letters: &DeadLetters) -> Vec<DeadMessage> {
    let mut found = Vec::new();
    let coverage = dead_letters.search(|dead| found.push(dead.clone())).await.unwrap();
    assert!(coverage.is_complete(), "{coverage}");
    found
}

async fn whole_queue_operations_pass_the_window_and_keep_the_order(world: &World) {
    let (transport, progress) = (world.transport().await, Log::default());
    let log = progress.clone();
    let dead_letters = add_dead_letters(world, &transport, 20).await.with_window(2);
    let dead_letters = dead_letters.with_progress(move |read, total| log.push((read, total)));
    let before = all(&dead_letters).await;
    assert_eq!(progress.items(), (1..=20).map(|read| (read, 20)).collect::<Vec<_>>());

    let last = DeadLetterFilter::all().once_each([before[19].fingerprint()]);
    let report = dead_letters.redrive(&last, RedriveOptions::default()).await.unwrap();
    assert_eq!((report.done, report.skipped, report.coverage.is_complete()), (1, 19, true));
    let late = DeadLetterFilter::all().matching(|dead| id(dead.message()) >= 17);
    assert_eq!(dead_letters.discard(&late).await.unwrap().done, 2);
    assert_eq!(ids(&all(&dead_letters).await), (0..17).collect::<Vec<_>>());
}

async fn a_search_does_not_wait_for_a_redrive(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 100).await;
    let (any, paced) = (DeadLetterFilter::all(), RedriveOptions::default().with_rate(20));
    let searching = async {
        sleep(SECOND).await;
        tokio::time::timeout(SECOND, all(&dead_letters)).await.unwrap()
    };
    let (report, found) = tokio::join!(dead_letters.redrive(&any, paced), searching);
    assert_eq!(report.unwrap().done, 100);
    assert!((70..=90).contains(&found.len()), "{}", found.len());
}

async fn ids_are_derived_and_abbreviated(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 0).await;
    let named = ["order-17", "mail-a", "mail-ab"].map(|id| Message::new("").with_message_id(id));
    for message in named.into_iter().chain(["twin", "twin", "other"].map(Message::new)) {
        publish(&*transport, Address::queue(dead_letters.queue().to_owned()), message).await;
    }
    let (twin, any) = (all(&dead_letters).await[3].id(), DeadLetterFilter::all());
    let wanted = ["ord", "order-1", "mail-a", "", &twin[..12]];
    let found = dead_letters.find(&any, &wanted).await.unwrap();
    let ids: Vec<_> = found.iter().map(|it| it.as_ref().map(|it| it.first.id())).collect();
    assert_eq!(ids, [Some("order-17".into()), None, Some("mail-a".into()), None, Some(twin)]);
    let error = dead_letters.find(&any, &["mail"]).await.unwrap_err().to_string();
    assert!(error.contains("mail-a, mail-ab"), "{error}");

    let one_twin = any.once_each(found[4].clone().unwrap().fingerprints);
    assert_eq!(dead_letters.discard(&one_twin).await.unwrap().done, 1);
}

async fn reports_another_reader(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 3).await;
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut reader = transport.consumer(dead_letters.queue(), options).await.unwrap();
    let held = in_time(reader.recv()).await.unwrap().unwrap();
    let coverage = dead_letters.search(|_| {}).await.unwrap();
    assert_eq!((coverage.read, coverage.is_complete()), (2, false));
    let any = DeadLetterFilter::all();
    assert_eq!(dead_letters.find(&any, &["0"]).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(dead_letters.find(&any, &["1"]).await.unwrap()[0].is_some());

    let (found, ()) = tokio::join!(all(&dead_letters), async {
        sleep(SECOND).await;
        drop((reader, held));
    });
    assert_eq!(found.len(), 3);
}

async fn a_search_ends_at_its_match_only_if_the_broker_can_browse(world: &World) {
    let transport = world.transport().await;
    let browsing = add_dead_letters(world, &transport, 200).await;
    let consuming = TestTransport::claiming(transport, |it| it.browsing = false);
    let consuming = world.dead_letters(&consuming, &world.job_queue());
    for (dead_letters, id, read, others) in [(browsing, "20", 21, 199), (consuming, "21", 199, 198)]
    {
        let (log, any) = (Log::default(), DeadLetterFilter::all());
        let progress = log.clone();
        let dead_letters = dead_letters.with_progress(move |read, _| progress.push(read));
        let found = dead_letters.find_first(&any, id).await.unwrap().unwrap();
        assert_eq!(log.items().last(), Some(&read));
        let one = any.once_each(found.fingerprints);
        let report = dead_letters.redrive(&one, RedriveOptions::default()).await.unwrap();
        assert_eq!((report.done, report.skipped, report.coverage.read), (1, others, read));
        assert!(report.coverage.is_complete() && ids(&all(&dead_letters).await).is_sorted());
    }
}

async fn concurrent_changes_do_not_redrive_a_dead_letter_twice(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 10).await;
    let (any, slowly) = (DeadLetterFilter::all(), RedriveOptions::default().with_rate(1));
    let (slow, second) = tokio::join!(dead_letters.redrive(&any, slowly), async {
        sleep(SECOND).await;
        dead_letters.redrive(&any, RedriveOptions::default()).await.unwrap()
    });
    assert_eq!((slow.unwrap().done, second.done, second.coverage.has_other_reader), (10, 0, true));
    assert_eq!(transport.queue_info(&world.job_queue()).await.unwrap().unwrap().ready, 10);
}

async fn a_redrive_ends_when_its_dead_letters_are_purged(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 10).await;
    let (any, slowly) = (DeadLetterFilter::all(), RedriveOptions::default().with_rate(1));
    let (report, _) = tokio::join!(dead_letters.redrive(&any, slowly), async {
        sleep(SECOND / 2).await;
        transport.purge(dead_letters.queue()).await.unwrap()
    });
    let report = report.unwrap();
    assert!(report.done <= 3 && !report.coverage.is_complete(), "{report:?}");
}

async fn a_busy_queue_does_not_seem_empty(world: &World) {
    let busy = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = busy.clone();
    let dead_letters = add_dead_letters(world, &transport, 3).await;
    busy.set_busy(true);
    assert!(!dead_letters.search(|_| {}).await.unwrap().is_complete());
    let (found, ()) = tokio::join!(all(&dead_letters), async {
        sleep(SECOND).await;
        busy.set_busy(false);
    });
    assert_eq!(found.len(), 3);
}

async fn an_edited_dead_letter_stays_if_its_copy_fails(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 1).await;
    let dead = all(&dead_letters).await.remove(0);
    remove_queue(&*transport, world.job_queue()).await;
    let report = dead_letters.redrive_edited(&dead, "7", RedriveOptions::default()).await.unwrap();
    assert_eq!((report.done, report.failed), (0, 1));
    assert_eq!(all(&dead_letters).await[0].fingerprint(), dead.fingerprint());
}

async fn an_edit_is_not_sent_if_its_original_cannot_be_stored(world: &World) {
    let failing = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = failing.clone();
    let dead_letters = add_dead_letters(world, &transport, 1).await;
    let dead = all(&dead_letters).await.remove(0);
    failing.fail_next_declaration(SECOND);
    let report = dead_letters.redrive_edited(&dead, "7", RedriveOptions::default()).await.unwrap();
    assert_eq!((report.done, report.failed, dead_letters.count().await.unwrap()), (0, 1, 1));
    assert_eq!(transport.queue_info(&world.job_queue()).await.unwrap().unwrap().ready, 0);
}

async fn an_edit_continues_if_the_topology_has_no_place_for_originals(world: &World) {
    let transport = world.transport().await;
    let dead = all(&add_dead_letters(world, &transport, 1).await).await.remove(0);
    let provisioned = TestTransport::claiming(transport, |it| it.provisioned = true);
    let dead_letters = world.dead_letters(&provisioned, &world.job_queue());
    let report = dead_letters.redrive_edited(&dead, "7", RedriveOptions::default()).await.unwrap();
    assert_eq!(report.done, 1);
    assert_eq!(report.original_not_kept.unwrap().kind(), ErrorKind::Unauthorized);
}

/// Logs the orders of one key, and fails for the order 0.
async fn subscribe(world: &World, transport: &Arc<dyn Transport>, log: &Log<u64>) -> Running {
    let log = log.clone();
    let handler = move |Created { order }, _| {
        let result = if order == 0 { Err(HandlerError::invalid("zero")) } else { Ok(()) };
        let result = result.inspect(|()| log.push(order));
        async { result }
    };
    let subscription = Subscription::durable("billing", "orders").ordered_by_key(1).on(handler);
    world.bus(transport).await.subscribe(subscription).await.unwrap()
}

async fn publish_order(world: &World, transport: &Arc<dyn Transport>, order: u64) {
    let bus = world.bus(transport).await;
    bus.publish_named("order.created", 1, Some("key"), &Created { order }).await.unwrap();
}

fn partition_letters(world: &World, transport: &Arc<dyn Transport>) -> DeadLetters {
    let queue = world.naming().durable_subscription_queue("billing", "orders");
    world.dead_letters(transport, &world.naming().partition_queue(&queue, 0))
}

async fn an_edited_event_keeps_its_place_in_its_key(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let _running = subscribe(world, &transport, &log).await;
    for order in [0, 2, 3] {
        publish_order(world, &transport, order).await;
    }
    let dead_letters = partition_letters(world, &transport);
    wait_for_ready(&*transport, dead_letters.queue(), 3).await;
    let dead = all(&dead_letters).await.remove(0);
    assert!(dead.blocks_key());
    let report = dead_letters.redrive_edited(&dead, r#"{"order": 1}"#, RedriveOptions::default());
    assert_eq!(report.await.unwrap().draining, 1);
    assert_eq!(eventually(|| log.items(), |orders| orders.len() == 3).await, [1, 2, 3]);
    let originals = dead_letters.originals();
    assert_eq!(all(&originals).await[0].original(), dead.original());
    remove_queue(&*transport, originals.queue().to_owned()).await;
}

async fn a_reader_does_not_hide_blocked_keys_from_a_starting_subscription(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let running = subscribe(world, &transport, &log).await;
    publish_order(world, &transport, 0).await;
    let dead_letters = partition_letters(world, &transport);
    wait_for_ready(&*transport, dead_letters.queue(), 1).await;
    running.stop(SECOND).await;

    let options = ConsumerOptions::default().with_prefetch(1);
    let mut reader = transport.consumer(dead_letters.queue(), options).await.unwrap();
    let held = in_time(reader.recv()).await.unwrap().unwrap();
    let _running = subscribe(world, &transport, &log).await;
    publish_order(world, &transport, 2).await;
    sleep(10 * SECOND).await;
    drop((reader, held));
    assert_eq!(log.len(), 0);
    wait_for_ready(&*transport, dead_letters.queue(), 2).await;
}

async fn a_discard_also_deletes_the_originals(world: &World) {
    let transport = world.transport().await;
    let dead_letters = add_dead_letters(world, &transport, 3).await;
    for dead in all(&dead_letters).await {
        dead_letters.originals().import(&dead).await.unwrap();
    }
    let report = dead_letters.discard(&DeadLetterFilter::all().message_id("1")).await.unwrap();
    assert_eq!((report.done, ids(&all(&dead_letters.originals()).await)), (1, vec![0, 2]));
}

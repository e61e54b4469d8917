//! A stop returns when the broker has all acknowledgements and confirms, or names what is missing.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, ConsumerOptions, Envelope, ErrorKind, Message, PublisherOptions, Queue, Transport,
};
use postrider_patterns::{Running, Saga, Sagas, SubmitOptions, WorkQueue};
use postrider_testkit::proxy::{Direction, FaultProxy};
use tokio::time::{sleep, timeout};

use crate::{
    service,
    support::{
        Gate, HOUR, Job, Patterns, SECOND, World,
        database::{Database, Status},
        declare_queue, in_time, tests, wait_for_ready, wait_until,
    },
    worker,
};

tests! {
    on_servers:
        the_process_can_end_after_a_stop,
        reports_acknowledgements_that_a_silent_broker_lacks,
        reports_acknowledgements_that_are_lost_with_their_connection;
    in_memory:
        reports_handlers_that_finish_after_a_lost_connection,
        waits_for_the_store_of_a_finished_task,
        a_silent_store_does_not_hold_up_sagas,
        waits_for_confirms_and_keeps_the_transport_open;
}

async fn the_process_can_end_after_a_stop(world: &World) {
    let ((proxy, transport), other) =
        (world.connect_through_proxy().await, world.transport().await);
    let gate = Gate::default();
    let running = service(&transport).worker(gate.handle(worker().concurrency(100)));
    let running = running.start().await.unwrap();
    world.submit(&other, 0..300).await;
    gate.wait_for(100).await;
    proxy.delay(Duration::from_millis(50));
    let (report, ()) = tokio::join!(biased; running.stop(), async { gate.open(100) });
    proxy.refuse();
    proxy.reset();
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(report.parts[0].report.finished, 100);
    wait_for_ready(&*other, &world.job_queue(), 200).await;
    proxy.heal();
    let options = ConsumerOptions::default().with_prefetch(200);
    let returned = other.consumer(&world.job_queue(), options).await.unwrap().take(200);
    for delivery in in_time(returned.collect::<Vec<_>>()).await {
        let failures = delivery.unwrap().info().failures;
        assert!(failures == 0 || !other.capabilities().uncounted_release, "a return was lost");
    }
}

/// Returns a worker whose only handler is about to finish, and whose acknowledgement cannot reach the broker.
async fn finish_in_silence(world: &World) -> (FaultProxy, Running) {
    let ((proxy, transport), gate) = (world.connect_through_proxy().await, Gate::default());
    let running = gate.handle(worker()).start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    proxy.stall(Direction::ToServer);
    gate.open(1);
    wait_until(|| running.stats().acked == 1).await;
    (proxy, running)
}

async fn reports_acknowledgements_that_a_silent_broker_lacks(world: &World) {
    let (proxy, running) = finish_in_silence(world).await;
    let report = in_time(running.stop(SECOND)).await;
    assert!(!report.is_clean());
    assert!(report.unconfirmed.concat().contains(&world.job_queue()), "{report:?}");
    proxy.heal();
}

async fn reports_acknowledgements_that_are_lost_with_their_connection(world: &World) {
    let (proxy, running) = finish_in_silence(world).await;
    let cutting = async {
        sleep(SECOND).await;
        proxy.reset();
    };
    let (report, ()) = tokio::join!(biased; in_time(running.stop(HOUR)), cutting);
    assert!(report.unconfirmed.concat().contains(&world.job_queue()), "{report:?}");
    proxy.heal();
}

async fn reports_handlers_that_finish_after_a_lost_connection(world: &World) {
    let (connection, gate) = (world.connect().await, Gate::default());
    let running = service(&connection.transport).worker(gate.handle(worker()));
    let running = running.start().await.unwrap();
    world.submit(&connection.transport, [1]).await;
    gate.wait_for(1).await;
    let finishing = async {
        sleep(SECOND).await;
        connection.cut().await;
        gate.open(1);
    };
    let (report, ()) = tokio::join!(running.stop(), finishing);
    assert!(!report.is_clean());
    assert!(report.unconfirmed.concat().contains(&world.job_queue()), "{report:?}");
}

async fn waits_for_the_store_of_a_finished_task(world: &World) {
    let transport = world.transport().await;
    for (outage, is_clean) in [(10 * SECOND, true), (HOUR, false)] {
        let ((database, store), gate) = (Database::new(transport.env()), Gate::default());
        let running = service(&transport).store(&store).worker(gate.handle(worker()));
        let running = running.start().await.unwrap();
        let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
        queue.submit_with(&Job { number: 1 }, SubmitOptions::default().stored()).await.unwrap();
        gate.wait_for(1).await;
        database.set(Status::Refusing(ErrorKind::Unauthorized, "may not log in"));
        gate.open(1);
        let ending = async {
            sleep(outage).await;
            database.set(Status::Up);
        };
        let (report, ()) = tokio::join!(running.stop(), ending);
        let expected = (is_clean, u64::from(is_clean));
        assert_eq!((report.is_clean(), report.parts[0].report.finished), expected, "{report:?}");
    }
}

async fn a_silent_store_does_not_hold_up_sagas(world: &World) {
    let transport = world.transport().await;
    let (database, store) = Database::new(transport.env());
    let sagas = Sagas::new(&transport, &store).on("idle", |_: Saga, (): ()| async { Ok(()) });
    let running = service(&transport).with_sagas(sagas).stop_deadline(SECOND);
    let running = running.start().await.unwrap();
    database.set(Status::Silent);
    timeout(11 * SECOND, running.stop()).await.expect("the stop ends within its grace period");
}

async fn waits_for_confirms_and_keeps_the_transport_open(world: &World) {
    let (memory, queue) = (world.memory_transport(), world.name("q"));
    let transport: Arc<dyn Transport> = memory.clone();
    declare_queue(&*transport, Queue::durable(queue.clone())).await;
    let start = async || service(&transport).stop_deadline(5 * SECOND).start().await.unwrap();
    let (first, second) = (start().await, start().await);
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    memory.broker().hold_confirms();
    let envelope = Envelope::new(Address::queue(queue), Message::new(""));
    drop(publisher.send(envelope).await.unwrap());
    assert_eq!(
        first.stop().await.unconfirmed,
        ["the broker has not confirmed 1 published message"]
    );

    let confirming = async {
        sleep(4 * SECOND).await;
        memory.broker().release_confirms();
    };
    assert!(second.monitor().health().is_ready());
    assert!(tokio::join!(second.stop(), confirming).0.is_clean());
}

use std::{sync::Arc, time::Duration};

use postrider_core::{Address, ConsumerOptions, Message, Queue, Transport};
use postrider_patterns::discovery::{Announcer, Change, Pick, RegistryState};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{
    announce, announce_message, announcement, ids, leave, next, silent_announcement,
    start_registry, wait_for_instances,
};
use crate::support::{
    Fault, SECOND, World, declare_queue, eventually, in_time, publish, remove_queue, sorted, tests,
    wait_until,
};

tests! {
    any_broker:
        registry_keeps_instances_during_a_connection_loss,
        registry_updates_instances_after_a_connection_loss,
        instance_announces_itself_after_a_connection_loss,
        registry_declares_a_deleted_queue_again;
    in_memory:
        lost_and_reordered_heartbeats_are_tolerated_within_the_lease,
        blocked_broker_does_not_expire_instances,
        lease_does_not_depend_on_the_clock_of_the_instance,
        a_thousand_instances_answer_spread_over_time,
        a_thousand_crashed_instances_expire;
}

async fn registry_keeps_instances_during_a_connection_loss(world: &World) {
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let mut announcers = Vec::new();
    for _ in 0..3 {
        announcers.push(announcement("stock", "1.0.0").start(&transport).await.unwrap());
    }
    let registry = start_registry(&lossy.transport).await;
    let mut changes = registry.changes();
    for _ in 0..3 {
        assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    }
    for losses in 1..=3 {
        lossy.cut().await;
        eventually(|| registry.stats(), |stats| stats.interruptions == losses).await;
        assert_eq!(registry.instances("stock").len(), 3);
        in_time(registry.current()).await.unwrap();
    }
    // Longer than the leases.
    let change = timeout(5 * SECOND, changes.next()).await;
    assert!(change.is_err(), "{change:?}");
    leave(announcers).await;
}

async fn registry_updates_instances_after_a_connection_loss(world: &World) {
    let (transport, crashing) = (world.transport().await, world.transport().await);
    let lossy = world.connect().await;
    let start = async |transport| announcement("stock", "1.0.0").start(transport).await.unwrap();
    let (staying, leaving) = (start(&transport).await, start(&transport).await);
    let _crashed = start(&crashing).await;
    let registry = start_registry(&lossy.transport).await;
    wait_for_instances(&registry, 3).await;
    lossy.cut().await;
    leaving.leave().await.unwrap();
    crashing.close(SECOND).await.unwrap();
    let joining = start(&transport).await;
    let expected = sorted([staying.id().to_owned(), joining.id().to_owned()]);
    wait_until(|| ids(&registry, "stock") == expected).await;
    leave([staying, joining]).await;
}

async fn instance_announces_itself_after_a_connection_loss(world: &World) {
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let announcer = silent_announcement("stock").start(&lossy.transport).await.unwrap();
    let first = start_registry(&transport).await;
    wait_for_instances(&first, 1).await;
    let before = first.stats().announcements;
    lossy.cut().await;
    eventually(|| first.stats(), |stats| stats.announcements > before).await;
    // It answers new registries.
    let second = start_registry(&transport).await;
    wait_for_instances(&second, 1).await;
    assert_eq!(ids(&second, "stock"), [announcer.id()]);
    announcer.leave().await.unwrap();
    wait_until(|| first.services().is_empty() && second.services().is_empty()).await;
}

async fn registry_declares_a_deleted_queue_again(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let announcer = announcement("stock", "1.0.0").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    wait_for_instances(&registry, 1).await;
    remove_queue(&*other, other.health().consumers[0].queue.clone()).await;
    eventually(|| registry.stats(), |stats| stats.interruptions == 1).await;
    in_time(registry.current()).await.unwrap();
    assert_eq!(ids(&registry, "stock"), [announcer.id()]);
    announcer.leave().await.unwrap();
    wait_until(|| registry.services().is_empty()).await;
}

async fn lost_and_reordered_heartbeats_are_tolerated_within_the_lease(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = start_registry(&other).await;
    let mut changes = registry.changes();
    for round in 0..200_u64 {
        for sequence in [3 * round + 3, 3 * round + 1] {
            let body =
                json!({"service": "s", "instance": "i", "sequence": sequence, "lease_ms": 3_500});
            announce(world, &*one, "s", announce_message(&body)).await;
        }
        sleep(3 * SECOND).await;
    }
    assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    let change = timeout(Duration::from_millis(1), changes.next()).await;
    assert!(change.is_err(), "{change:?}");
    assert_eq!(registry.stats().stale, 200);
    assert!(matches!(next(&mut changes).await, Change::Expired(_)));
}

async fn blocked_broker_does_not_expire_instances(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let announcer = announcement("stock", "1.0.0").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    let mut changes = registry.changes();
    assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    for duration in [SECOND / 2, 2 * SECOND, 60 * SECOND] {
        world.begin(Fault::Alarm).await;
        sleep(duration).await;
        if duration > 10 * SECOND {
            assert_eq!(registry.state(), RegistryState::Stale);
        }
        world.end(Fault::Alarm).await;
        in_time(registry.current()).await.unwrap();
    }
    let change = timeout(60 * SECOND, changes.next()).await;
    assert!(change.is_err(), "{change:?}");
    announcer.leave().await.unwrap();
}

async fn lease_does_not_depend_on_the_clock_of_the_instance(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = start_registry(&other).await;
    let body = json!({"service": "s", "instance": "i", "sequence": 1, "lease_ms": 5_000});
    let message = announce_message(&body).with_timestamp("2001-01-01T00:00:00Z".parse().unwrap());
    let start = other.env().now();
    announce(world, &*one, "s", message).await;
    wait_until(|| registry.services() == ["s"]).await;
    wait_until(|| registry.services().is_empty()).await;
    let took = other.env().now() - start;
    assert!((6 * SECOND..7 * SECOND).contains(&took), "the lease and a second: {took:?}");
}

const MANY: usize = 1_000;

async fn start_many(transport: &Arc<dyn Transport>) -> Vec<Announcer> {
    let mut announcers = Vec::new();
    for number in 0..MANY {
        let announcement = announcement(&format!("service-{}", number % 10), "1.0.0");
        let announcement = announcement.heartbeat(5 * SECOND).lease(15 * SECOND);
        announcers.push(announcement.start(transport).await.unwrap());
    }
    announcers
}

async fn a_thousand_instances_answer_spread_over_time(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let announcers = start_many(&one).await;
    declare_queue(&*other, Queue::exclusive("registry").auto_delete()).await;
    let options = ConsumerOptions::default().with_prefetch(2_000);
    let mut answers = other.consumer("registry", options).await.unwrap();
    let probe = Message::new("").with_type("discovery.probe").with_reply_to("registry");
    let start = other.env().now();
    publish(&*other, Address::exchange("discovery", "probe"), probe).await;
    // Answers for each tenth of a second.
    let mut answered = [0; 6];
    for _ in 0..MANY {
        answers.recv().await.unwrap().unwrap().ack();
        let tenth = (other.env().now() - start).as_millis() / 100;
        answered[usize::try_from(tenth).unwrap().min(5)] += 1;
    }
    assert!(answered[..5].iter().all(|count| (130..270).contains(count)), "{answered:?}");

    let registry = start_registry(&other).await;
    assert_eq!(registry.services().len(), 10);
    for service in registry.services() {
        assert_eq!(registry.instances(&service).len(), MANY / 10);
        assert!(registry.pick(&service, &Pick::least_pending()).is_some());
    }
    sleep(120 * SECOND).await;
    let stats = registry.stats();
    assert_eq!((stats.expired, stats.interruptions), (0, 0));
    // One heartbeat each five seconds.
    assert!((23_000..27_500).contains(&stats.announcements), "{stats:?}");
    drop(announcers);
    sleep(SECOND).await;
    assert!(registry.services().is_empty());
}

async fn a_thousand_crashed_instances_expire(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let _announcers = start_many(&one).await;
    let registry = start_registry(&other).await;
    one.close(SECOND).await.unwrap();
    sleep(10 * SECOND).await;
    assert!(registry.is_current() && !registry.services().is_empty());
    sleep(7 * SECOND).await;
    assert!(registry.services().is_empty());
    assert_eq!(registry.stats().expired, MANY as u64);
}

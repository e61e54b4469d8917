use std::time::Duration;

use postrider_core::ErrorKind;
use postrider_patterns::{
    Codec,
    discovery::{Announcement, Change, InstanceHealth, RegistryState, Version},
};

use super::{
    announcement, ids, leave, next, registry_builder, silent_announcement, start_registry,
    wait_for_instances,
};
use crate::support::{
    HOUR, SECOND, TIMEOUT, World, assert_at_most, eventually, sorted, tests, wait_until, with_codec,
};

tests! {
    any_broker:
        registry_knows_all_details_of_an_instance,
        new_registry_learns_all_instances_at_once,
        leaving_instance_is_removed_at_once,
        changes_skip_an_instance_that_joined_and_left_between_two_reads,
        dropped_instance_is_removed_at_once,
        crashed_instance_is_removed_after_its_lease,
        health_changes_are_announced_at_once,
        restarted_instance_has_a_new_id,
        registry_can_be_limited_to_some_services,
        registry_understands_both_codecs,
        rejects_invalid_announcements_and_registries;
}

async fn registry_knows_all_details_of_an_instance(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = registry_builder(&other).start().await.unwrap();
    let mut changes = registry.changes();
    let announcement = announcement("inventory", "1.4.2-rc.1+build.7")
        .methods(["reserve", "release"])
        .metadata("zone", "north")
        .health(InstanceHealth::Degraded("cold cache".into()));
    let announcer = announcement.start(&one).await.unwrap();
    let change = next(&mut changes).await;
    let Change::Joined(instance) = change else { panic!("{change:?}") };
    assert_eq!((&*instance.service, &*instance.id), ("inventory", announcer.id()));
    assert_eq!(instance.version, Version::parse("1.4.2-rc.1+build.7").unwrap());
    assert_eq!(instance.methods, ["reserve", "release"]);
    assert_eq!(instance.metadata["zone"], "north");
    assert_eq!(instance.health, InstanceHealth::Degraded("cold cache".into()));
    assert_eq!(registry.services(), ["inventory"]);
    assert_eq!(registry.instances("inventory"), [instance]);
    assert!(registry.instances("invent").is_empty());
    announcer.leave().await.unwrap();
    other.close(TIMEOUT).await.unwrap();
    wait_until(|| registry.state() == RegistryState::Closed).await;
    assert_eq!(registry.current().await.unwrap_err().kind(), ErrorKind::Closed);
}

async fn new_registry_learns_all_instances_at_once(world: &World) {
    const INSTANCES: usize = 20;
    let (one, other) = (world.transport().await, world.transport().await);
    let mut announcers = Vec::new();
    for number in 0..INSTANCES {
        let announcement = silent_announcement(&format!("service.{}", number % 3));
        announcers.push(announcement.start(&one).await.unwrap());
    }
    let start = other.env().now();
    let registry = registry_builder(&other).start().await.unwrap();
    assert_eq!(registry.state(), RegistryState::Syncing);
    registry.current().await.unwrap();
    wait_for_instances(&registry, INSTANCES).await;
    assert_at_most(other.env().now() - start, 10 * SECOND);
    assert_eq!(registry.services(), ["service.0", "service.1", "service.2"]);
    assert_eq!(registry.stats().stale, 0);
    leave(announcers).await;
    wait_until(|| registry.services().is_empty()).await;
    wait_until(|| registry.stats().left == INSTANCES as u64).await;
}

async fn leaving_instance_is_removed_at_once(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let leaving = silent_announcement("mail").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    let mut changes = registry.changes_of("mail");
    assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    let id = leaving.id().to_owned();
    leaving.leave().await.unwrap();
    assert!(matches!(next(&mut changes).await, Change::Left(instance) if instance.id == id));
    assert!(registry.services().is_empty());
}

/// Both broadcasts arrive, also while the broker deletes the queue of the previous instance.
async fn changes_skip_an_instance_that_joined_and_left_between_two_reads(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = start_registry(&other).await;
    let mut changes = registry.changes_of("mail");
    for _ in 0..5 {
        silent_announcement("mail").start(&one).await.unwrap().leave().await.unwrap();
        drop(silent_announcement("mail").start(&one).await.unwrap());
    }
    // It counts only instances that were announced before.
    wait_until(|| registry.stats().left == 10).await;
    let staying = silent_announcement("mail").start(&one).await.unwrap();
    assert!(matches!(next(&mut changes).await, Change::Joined(it) if it.id == staying.id()));
}

async fn dropped_instance_is_removed_at_once(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let dropped = silent_announcement("mail").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    let mut changes = registry.changes_of("mail");
    assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    drop(dropped);
    assert!(matches!(next(&mut changes).await, Change::Left(_)));
}

async fn crashed_instance_is_removed_after_its_lease(world: &World) {
    let (crashing, one, other) =
        (world.transport().await, world.transport().await, world.transport().await);
    let crashed = announcement("mail", "1.0.0").start(&crashing).await.unwrap();
    let running = announcement("mail", "1.0.0").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    let mut changes = registry.changes();
    for _ in 0..2 {
        assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    }
    crashing.close(SECOND).await.unwrap();
    let start = other.env().now();
    let change = next(&mut changes).await;
    let Change::Expired(instance) = change else { panic!("{change:?}") };
    assert_eq!(instance.id, crashed.id());
    // The lease and a grace period of a second, since the last heartbeat.
    let took = other.env().now() - start;
    assert!(took > 2 * SECOND, "{took:?}");
    assert_at_most(took, 10 * SECOND);
    assert_eq!(ids(&registry, "mail"), [running.id()]);
    wait_until(|| registry.stats().expired == 1).await;
    running.leave().await.unwrap();
}

async fn health_changes_are_announced_at_once(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let announcer = silent_announcement("mail").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    let mut changes = registry.changes();
    assert!(matches!(next(&mut changes).await, Change::Joined(_)));
    for health in [
        InstanceHealth::Unhealthy("no database".into()),
        InstanceHealth::Degraded("slow database".into()),
        InstanceHealth::Healthy,
    ] {
        announcer.set_health(health.clone()).unwrap();
        let change = next(&mut changes).await;
        assert!(matches!(change, Change::Changed(instance) if instance.health == health));
    }
    let too_long = InstanceHealth::Unhealthy("x".repeat(20_000));
    assert_eq!(announcer.set_health(too_long).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(registry.instances("mail")[0].health, InstanceHealth::Healthy);
    announcer.leave().await.unwrap();
}

async fn restarted_instance_has_a_new_id(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let first = announcement("mail", "1.0.0").start(&one).await.unwrap();
    let registry = start_registry(&other).await;
    wait_for_instances(&registry, 1).await;
    let id = first.id().to_owned();
    first.leave().await.unwrap();
    let second = announcement("mail", "1.0.1").start(&one).await.unwrap();
    assert_ne!(second.id(), id);
    wait_until(|| ids(&registry, "mail") == [second.id()]).await;
    second.leave().await.unwrap();
}

async fn registry_can_be_limited_to_some_services(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let mut announcers = Vec::new();
    for service in ["mail", "mail.archive", "stock"] {
        announcers.push(silent_announcement(service).start(&one).await.unwrap());
    }
    let registry = registry_builder(&other).services(["mail", "stock"]);
    let registry = registry.start().await.unwrap();
    registry.current().await.unwrap();
    eventually(|| registry.services(), |services| *services == ["mail", "stock"]).await;
    for service in ["mail.archive", "stock"] {
        announcers.push(silent_announcement(service).start(&one).await.unwrap());
    }
    wait_until(|| registry.instances("stock").len() == 2).await;
    assert_eq!(registry.services(), ["mail", "stock"]);
    leave(announcers).await;
}

async fn registry_understands_both_codecs(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let mut announcers = Vec::new();
    for codec in [Codec::Json, Codec::MessagePack] {
        let announcement = announcement("mail", "1.0.0").metadata("codec", codec.to_string());
        announcers.push(announcement.start(&with_codec(&one, codec)).await.unwrap());
    }
    let registry = start_registry(&other).await;
    wait_for_instances(&registry, 2).await;
    let instances = registry.instances("mail");
    let codecs = instances.iter().map(|instance| instance.metadata["codec"].clone());
    assert_eq!(sorted(codecs), ["json", "msgpack"]);
    leave(announcers).await;
}

async fn rejects_invalid_announcements_and_registries(world: &World) {
    let transport = world.transport().await;
    let valid = |service: &str| Announcement::new(service, Version::new(1, 0, 0));
    for announcement in [
        valid(""),
        valid("mail.*"),
        valid("mail").lease(SECOND / 2),
        valid("mail").lease(2 * HOUR),
        valid("mail").heartbeat(8 * SECOND),
        valid("mail").heartbeat(Duration::ZERO),
        valid("mail").metadata("key", "x".repeat(17_000)),
    ] {
        let error = announcement.clone().start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{announcement:?}");
    }
    let too_many = (0..101).map(|number| number.to_string()).collect();
    for services in [too_many, vec!["#".to_owned()]] {
        let registry = registry_builder(&transport).services(services).start().await;
        assert_eq!(registry.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

//! Messages of other programs.

use postrider_core::Message;
use postrider_patterns::discovery::InstanceHealth;
use serde_json::json;

use super::{announce, announce_message, ids, leave_message, registry_builder, start_registry};
use crate::support::{World, eventually, tests, wait_until};

tests! {
    any_broker:
        ignores_and_counts_invalid_messages,
        ignores_outdated_messages,
        limits_services_and_instances;
}

async fn ignores_and_counts_invalid_messages(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = start_registry(&other).await;
    let with = |name: &str, value| {
        let mut body = json!({"service": "s", "instance": "i", "sequence": 1});
        body[name] = value;
        announce_message(&body)
    };
    let undecodable = [
        with("methods", json!(["x".repeat(20_000)])),
        Message::new("{").with_type("discovery.announce"),
        Message::new("[".repeat(10_000)).with_type("discovery.announce"),
        Message::new("{}").with_type("discovery.announce").with_content_type("image/png"),
        with("sequence", json!(-1)),
        announce_message(&json!({"service": "s", "instance": "i"})),
        leave_message(&json!({"service": "s"})),
    ];
    let invalid = [
        with("service", json!("")),
        with("service", json!("a.#")),
        with("instance", json!("x".repeat(101))),
        with("version", json!("one")),
        with("lease_ms", json!(0)),
        with("lease_ms", json!(u64::MAX)),
        with("health", json!("splendid")),
        leave_message(&json!({"service": "", "instance": "i", "sequence": 1})),
        Message::new("").with_type("discovery.echo"),
        Message::new("").with_type("discovery.echo").with_header("postrider-echo", -5),
    ];
    // Types of a later version, and the echo of another registry, are valid.
    let ignored = [
        Message::new("").with_type("discovery.dance"),
        Message::new(""),
        Message::new("").with_type("discovery.echo").with_header("postrider-echo", 9_999),
    ];
    let counts = (undecodable.len() as u64, invalid.len() as u64);
    for message in undecodable.into_iter().chain(invalid).chain(ignored) {
        announce(world, &*one, "s", message).await;
    }
    announce(world, &*one, "s", with("instance", json!("plain"))).await;
    wait_until(|| ids(&registry, "s") == ["plain"]).await;
    let stats = eventually(|| registry.stats(), |stats| stats.announcements >= 1).await;
    assert_eq!((stats.undecodable, stats.invalid), counts);
    assert_eq!((stats.announcements, stats.interruptions), (1, 0));
    let plain = &registry.instances("s")[0];
    assert_eq!(plain.version.to_string(), "0.0.0");
    assert_eq!((&plain.health, plain.methods.len()), (&InstanceHealth::Healthy, 0));
    assert!(registry.is_current());
}

async fn ignores_outdated_messages(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = start_registry(&other).await;
    let heartbeat = async |sequence: u64, health: &str| {
        let body = json!({"service": "s", "instance": "i", "sequence": sequence, "health": health});
        announce(world, &*one, "s", announce_message(&body)).await;
    };
    for (sequence, health) in [(7, "degraded"), (5, "healthy"), (7, "healthy")] {
        heartbeat(sequence, health).await;
    }
    eventually(|| registry.stats(), |stats| stats.stale == 2).await;
    assert!(matches!(registry.instances("s")[0].health, InstanceHealth::Degraded(_)));
    let left = leave_message(&json!({"service": "s", "instance": "i", "sequence": 8}));
    announce(world, &*one, "s", left).await;
    // An instance that has left does not return.
    heartbeat(6, "healthy").await;
    heartbeat(9, "healthy").await;
    let stats = eventually(|| registry.stats(), |stats| stats.stale == 4).await;
    assert_eq!((registry.services().len(), stats.left), (0, 1));
}

async fn limits_services_and_instances(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let registry = registry_builder(&other).max_instances(10).max_services(3);
    let registry = registry.start().await.unwrap();
    registry.current().await.unwrap();
    let join = async |service: &str, instance: &str| {
        let body = json!({"service": service, "instance": instance, "sequence": 1});
        announce(world, &*one, service, announce_message(&body)).await;
    };
    for number in 0..30 {
        for service in ["a", "b", "c", "d"] {
            join(service, &number.to_string()).await;
        }
    }
    let is_complete = |stats: &postrider_patterns::discovery::RegistryStats| {
        stats.announcements + stats.beyond_bounds == 120
    };
    assert_eq!(eventually(|| registry.stats(), is_complete).await.announcements, 10);
    assert_eq!(registry.services(), ["a", "b", "c"]);
    let left = leave_message(&json!({"service": "a", "instance": "0", "sequence": 2}));
    announce(world, &*one, "a", left).await;
    join("b", "late").await;
    wait_until(|| ids(&registry, "b").contains(&"late".to_owned())).await;
}

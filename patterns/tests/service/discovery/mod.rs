pub(crate) mod connection_loss;
pub(crate) mod instances;
pub(crate) mod picks;
pub(crate) mod protocol;

use std::sync::Arc;

use postrider_core::{Address, Message, Transport};
use postrider_patterns::discovery::{
    Announcement, Announcer, Change, Changes, Registry, RegistryBuilder, Version,
};
use serde_json::Value;

use crate::support::{HOUR, SECOND, World, eventually, in_time, publish};

/// An instance with a lease of two seconds.
fn announcement(service: &str, version: &str) -> Announcement {
    Announcement::new(service, Version::parse(version).unwrap())
        .heartbeat(SECOND / 2)
        .lease(2 * SECOND)
}

/// An instance that is only heard when it starts, leaves or is asked.
fn silent_announcement(service: &str) -> Announcement {
    announcement(service, "1.0.0").heartbeat(1_000 * SECOND).lease(HOUR)
}

fn registry_builder(transport: &Arc<dyn Transport>) -> RegistryBuilder {
    Registry::builder(transport)
}

/// Starts a registry, and waits until it is current.
async fn start_registry(transport: &Arc<dyn Transport>) -> Registry {
    let registry = registry_builder(transport).start().await.unwrap();
    in_time(registry.current()).await.unwrap();
    registry
}

/// Waits until a registry knows `count` instances. On a busy machine, their answers can arrive after it has become current.
async fn wait_for_instances(registry: &Registry, count: usize) {
    let known = || registry.services().iter().map(|it| registry.instances(it).len()).sum::<usize>();
    eventually(known, |known| *known == count).await;
}

/// Publishes a message to all registries.
async fn announce(world: &World, transport: &dyn Transport, service: &str, message: Message) {
    let address =
        Address::exchange(world.naming().discovery_exchange(), format!("announce.{service}"));
    publish(transport, address, message).await;
}

fn announce_message(body: &Value) -> Message {
    Message::new(body.to_string())
        .with_type("discovery.announce")
        .with_content_type("application/json")
}

fn leave_message(body: &Value) -> Message {
    announce_message(body).with_type("discovery.leave")
}

async fn next(changes: &mut Changes) -> Change {
    in_time(changes.next()).await.unwrap()
}

async fn leave(announcers: impl IntoIterator<Item = Announcer>) {
    for announcer in announcers {
        announcer.leave().await.unwrap();
    }
}

fn ids(registry: &Registry, service: &str) -> Vec<String> {
    registry.instances(service).iter().map(|instance| instance.id.clone()).collect()
}

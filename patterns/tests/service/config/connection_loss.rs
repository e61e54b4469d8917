use postrider_core::Address;
use postrider_patterns::config::ConfigError;

use super::{
    builder, current, pricing, replicated_queue, retained_queue, start, start_publisher,
    value_message, wait_for_report, wait_for_value,
};
use crate::support::{
    Fault, SECOND, World, eventually_async, in_time, publish, ready, receive, remove_queue, tests,
};

tests! {
    any_broker:
        instance_receives_values_published_during_a_connection_loss,
        publisher_continues_after_a_connection_loss,
        versions_continue_after_the_retained_value_was_deleted,
        instance_refreshes_from_the_retained_value,
        redelivered_old_value_is_deleted;
    in_memory:
        publishing_fails_while_the_broker_is_blocked;
}

async fn instance_receives_values_published_during_a_connection_loss(world: &World) {
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let publisher = start_publisher(&transport).await;
    publisher.publish(&pricing(1)).await.unwrap();
    let config = start(&lossy.transport, "a").await;
    for version in 2..=5_u32 {
        lossy.cut().await;
        assert_eq!(publisher.publish(&pricing(version)).await.unwrap(), u64::from(version));
        wait_for_value(&config, u64::from(version), version).await;
        wait_for_report(&publisher, "a", |it| it.version == Some(version.into())).await;
    }
    assert_eq!(config.stats().stale, 0);
}

async fn publisher_continues_after_a_connection_loss(world: &World) {
    let (transport, lossy) = (world.transport().await, world.connect().await);
    let publisher = start_publisher(&lossy.transport).await;
    let config = start(&transport, "a").await;
    let mut last = 0;
    for discount in 1..=4 {
        lossy.cut().await;
        // A publish that fails may have been applied.
        let version = in_time(async {
            loop {
                if let Ok(version) = publisher.publish(&pricing(discount)).await {
                    return version;
                }
            }
        });
        let version = version.await;
        assert!(version > last, "{version} after {last}");
        last = version;
        wait_for_value(&config, version, discount).await;
        wait_for_report(&publisher, "a", |it| it.version == Some(version)).await;
    }
    assert_eq!(current(&start(&transport, "late").await), Some((last, 4)));
}

async fn versions_continue_after_the_retained_value_was_deleted(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    let config = start(&other, "a").await;
    for discount in [10, 20, 30] {
        publisher.publish(&pricing(discount)).await.unwrap();
    }
    wait_for_value(&config, 3, 30).await;
    drop(publisher);
    remove_queue(&*other, retained_queue(world)).await;
    remove_queue(&*other, replicated_queue(world)).await;
    let new = start_publisher(&one).await;
    assert!(new.current().await.unwrap().is_none());
    assert_eq!(new.publish(&pricing(40)).await.unwrap(), 4);
    wait_for_value(&config, 4, 40).await;
    assert_eq!(new.current().await.unwrap().unwrap().version, 4);
}

async fn instance_refreshes_from_the_retained_value(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let config = builder().refresh(SECOND).start(&other).await.unwrap();
    // Not published to the instance.
    let value = value_message(7, r#"{"discount":70}"#);
    publish(&*one, Address::queue(retained_queue(world)), value).await;
    wait_for_value(&config, 7, 70).await;
}

async fn redelivered_old_value_is_deleted(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    publisher.publish(&pricing(1)).await.unwrap();
    // Another consumer holds the retained value, so that a new instance cannot see it.
    let held = in_time(receive(&*other, &retained_queue(world))).await;
    remove_queue(&*other, replicated_queue(world)).await;
    let reading = world.transport().await;
    let config = builder().refresh(SECOND).start(&reading).await.unwrap();
    assert_eq!(current(&config), None);
    assert_eq!(publisher.publish(&pricing(2)).await.unwrap(), 2);
    wait_for_value(&config, 2, 2).await;
    held.release();
    let is_latest = async || {
        let retained = publisher.current().await.unwrap();
        ready(&*one, &retained_queue(world)).await == 1
            && retained.is_some_and(|retained| retained.version == 2)
    };
    eventually_async(is_latest, |is_latest| *is_latest).await;
    assert_eq!(current(&config), Some((2, 2)));
}

async fn publishing_fails_while_the_broker_is_blocked(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    let config = start(&other, "a").await;
    publisher.publish(&pricing(1)).await.unwrap();
    world.begin(Fault::Alarm).await;
    let error = in_time(publisher.publish(&pricing(2))).await.unwrap_err();
    assert!(matches!(&error, ConfigError::Transport(error) if error.is_retryable()), "{error}");
    world.end(Fault::Alarm).await;
    let version = in_time(publisher.publish(&pricing(3))).await.unwrap();
    wait_for_value(&config, version, 3).await;
}

use std::sync::Arc;

use futures_util::future::join_all;
use postrider_core::{Message, Transport};
use postrider_patterns::{Codec, config::Config};

use super::{
    Pricing, broadcast, builder, current, pricing, publisher_of, start, start_publisher,
    wait_for_report, wait_for_value,
};
use crate::support::{TIMEOUT, World, in_time, tests, wait_until};

tests! {
    any_broker:
        rejected_value_is_reported_with_its_reason,
        value_of_another_type_is_rejected,
        publisher_knows_the_version_of_each_instance;
    in_memory:
        a_thousand_instances_start_and_change_at_once,
        publisher_limits_the_number_of_reports;
}

/// Starts an instance that accepts discounts up to 50.
async fn start_with_check(transport: &Arc<dyn Transport>) -> Config<Pricing> {
    let builder = builder().instance("careful").check(|pricing| match pricing.discount {
        0..=50 => Ok(()),
        discount => Err(format!("{discount} percent is too much")),
    });
    builder.start(transport).await.unwrap()
}

async fn rejected_value_is_reported_with_its_reason(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    let config = start_with_check(&other).await;
    publisher.publish(&pricing(10)).await.unwrap();
    wait_for_value(&config, 1, 10).await;
    publisher.publish(&pricing(90)).await.unwrap();
    let report = wait_for_report(&publisher, "careful", |it| it.rejected.is_some()).await;
    assert_eq!(report.version, Some(1));
    let rejection = report.rejected.unwrap();
    assert_eq!((rejection.version, &*rejection.reason), (2, "90 percent is too much"));
    assert_eq!(config.rejection(), Some(rejection.clone()));
    assert_eq!(current(&config), Some((1, 10)));

    // The same for a later publisher and a later instance.
    let answers = start_publisher(&other).await.request_reports().await.unwrap();
    assert_eq!(answers.iter().map(|it| it.rejected.clone()).collect::<Vec<_>>(), [Some(rejection)]);
    let later = start_with_check(&one).await;
    assert_eq!((current(&later), later.rejection().map(|it| it.version)), (Some((1, 10)), Some(2)));
    drop(later);

    publisher.publish(&pricing(20)).await.unwrap();
    wait_for_value(&config, 3, 20).await;
    let report = wait_for_report(&publisher, "careful", |it| it.version == Some(3)).await;
    assert_eq!((report.rejected, config.rejection()), (None, None));
    assert_eq!(config.stats().rejected, 1);
}

async fn value_of_another_type_is_rejected(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    let config = start(&other, "old").await;
    publisher.publish(&pricing(10)).await.unwrap();
    wait_for_value(&config, 1, 10).await;
    let newer = publisher_of::<Vec<String>>(&one, "pricing", Codec::Json).await;
    assert_eq!(newer.publish(&vec!["ten".to_owned()]).await.unwrap(), 2);
    let report = wait_for_report(&publisher, "old", |it| it.rejected.is_some()).await;
    let reason = report.rejected.unwrap().reason;
    assert!(reason.contains("json"), "{reason}");
    assert_eq!(current(&config), Some((1, 10)));
    assert!(publisher.current().await.is_err());
}

async fn publisher_knows_the_version_of_each_instance(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let crashing = world.transport().await;
    let publisher = start_publisher(&one).await;
    publisher.publish(&pricing(10)).await.unwrap();
    let (instances, mut configs) = (["a", "b", "c"], Vec::new());
    for (instance, transport) in instances.into_iter().zip([&one, &other, &crashing]) {
        configs.push(start(transport, instance).await);
        wait_for_report(&publisher, instance, |it| it.version == Some(1)).await;
    }
    publisher.publish(&pricing(20)).await.unwrap();
    for instance in instances {
        wait_for_report(&publisher, instance, |it| it.version == Some(2)).await;
    }
    drop(configs.remove(0));
    let mut reports = publisher.reports();
    in_time(reports.wait_for(|reports| !reports.contains_key("a"))).await.unwrap();
    crashing.close(TIMEOUT).await.unwrap();
    let answers = publisher.request_reports().await.unwrap();
    let answers: Vec<_> = answers.iter().map(|it| (it.instance.as_str(), it.version)).collect();
    assert_eq!(answers, [("b", Some(2))]);
}

async fn a_thousand_instances_start_and_change_at_once(world: &World) {
    const MANY: usize = 1_000;
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    publisher.publish(&pricing(10)).await.unwrap();
    let starting = (0..MANY).map(|number| {
        let other = &other;
        async move { start(other, &format!("i-{number}")).await }
    });
    let configs = join_all(starting).await;
    assert!(configs.iter().all(|config| current(config) == Some((1, 10))));
    publisher.publish(&pricing(20)).await.unwrap();
    let mut reports = publisher.reports();
    let all = reports.wait_for(|reports| {
        reports.values().filter(|report| report.version == Some(2)).count() == MANY
    });
    in_time(all).await.unwrap();
    assert!(configs.iter().all(|config| current(config) == Some((2, 20))));
    assert_eq!(
        (publisher.request_reports().await.unwrap().len(), publisher.ignored_reports()),
        (MANY, 0)
    );
}

async fn publisher_limits_the_number_of_reports(world: &World) {
    const LIMIT: usize = 4_096;
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    for number in 0..LIMIT + 100 {
        let body = format!(r#"{{"instance":"i-{number}","version":1}}"#);
        let report = Message::new(body).with_type("config.report");
        broadcast(world, &*other, "report.orders.pricing", report).await;
    }
    wait_until(|| publisher.ignored_reports() == 100).await;
    assert_eq!(publisher.reports().borrow().len(), LIMIT);
}

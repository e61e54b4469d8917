use postrider_core::ErrorKind;
use postrider_patterns::{
    Codec,
    config::{Config, ConfigError, ConfigPublisher},
    service::Severity,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{builder, current, pricing, publisher_of, start, start_publisher, wait_for_value};
use crate::{
    server, service,
    support::{SECOND, TIMEOUT, World, in_time, tests, with_codec},
};

tests! {
    any_broker:
        new_instance_receives_the_last_value,
        change_reaches_all_instances,
        default_value_applies_until_the_first_version,
        ready_waits_for_the_first_value,
        names_are_independent,
        instance_understands_both_codecs,
        rejects_invalid_names_options_and_values,
        instances_that_start_after_rejected_values_use_the_last_valid_one;
    in_memory:
        a_rejected_value_is_a_problem_of_each_instance_until_it_is_corrected;
}

async fn new_instance_receives_the_last_value(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let publisher = start_publisher(&one).await;
    for discount in [10, 20, 30] {
        publisher.publish(&pricing(discount)).await.unwrap();
    }
    drop(publisher);
    one.close(TIMEOUT).await.unwrap();
    for instance in ["a", "b", "c"] {
        let config = start(&other, instance).await;
        assert_eq!((current(&config), config.instance()), (Some((3, 30)), instance));
    }
    let retained = start_publisher(&other).await.current().await.unwrap().unwrap();
    assert_eq!((retained.version, retained.value), (3, pricing(30)));
}

async fn change_reaches_all_instances(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let (publisher, mut configs) = (start_publisher(&one).await, Vec::new());
    for (instance, transport) in [("a", &one), ("b", &other), ("c", &other)] {
        configs.push(start(transport, instance).await);
    }
    assert!(configs.iter().all(|config| current(config).is_none()));
    for (version, discount) in [(1, 10), (2, 20)] {
        assert_eq!(publisher.publish(&pricing(discount)).await.unwrap(), version);
        for config in &configs {
            wait_for_value(config, version, discount).await;
        }
    }
    for config in &configs {
        let stats = config.stats();
        assert_eq!((stats.applied, stats.rejected, stats.stale, stats.invalid), (2, 0, 0, 0));
        assert_eq!(config.rejection(), None);
    }
}

async fn default_value_applies_until_the_first_version(world: &World) {
    let transport = world.transport().await;
    let config = builder().default_value(pricing(5)).start(&transport).await.unwrap();
    assert_eq!(current(&config), Some((0, 5)));
    let publisher = start_publisher(&transport).await;
    assert_eq!(publisher.publish_if(&pricing(10), 0).await.unwrap(), 1);
    wait_for_value(&config, 1, 10).await;
}

async fn ready_waits_for_the_first_value(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let (config, publisher) = (start(&one, "a").await, start_publisher(&other).await);
    let value = pricing(10);
    let (first, version) = tokio::join!(in_time(config.ready()), publisher.publish(&value));
    let first = first.unwrap();
    assert_eq!((first.version, first.value.discount), (version.unwrap(), 10));

    let waiting = Config::<u8>::builder("orders", "other");
    let waiting = waiting.start(&one).await.unwrap();
    one.close(TIMEOUT).await.unwrap();
    assert_eq!(in_time(waiting.ready()).await.unwrap_err().kind(), ErrorKind::Closed);
}

async fn names_are_independent(world: &World) {
    let transport = world.transport().await;
    let publisher = start_publisher(&transport).await;
    let other = publisher_of::<String>(&transport, "other", Codec::default()).await;
    let config = start(&transport, "a").await;
    let other_config = Config::<String>::builder("orders", "other");
    let other_config = other_config.start(&transport).await.unwrap();
    assert_eq!(publisher.publish(&pricing(10)).await.unwrap(), 1);
    assert_eq!(other.publish(&"text".to_owned()).await.unwrap(), 1);
    wait_for_value(&config, 1, 10).await;
    let text = in_time(other_config.ready()).await.unwrap();
    assert_eq!((text.version, text.value.as_str()), (1, "text"));
    assert_eq!(config.stats().applied + config.stats().invalid, 1);
}

async fn instance_understands_both_codecs(world: &World) {
    let transport = world.transport().await;
    let config = builder().start(&with_codec(&transport, Codec::Json)).await.unwrap();
    for (version, codec) in [(1, Codec::Json), (2, Codec::MessagePack)] {
        let publisher = publisher_of(&transport, "pricing", codec).await;
        assert_eq!(publisher.publish(&pricing(version)).await.unwrap(), u64::from(version));
        wait_for_value(&config, u64::from(version), version).await;
    }
}

async fn rejects_invalid_names_options_and_values(world: &World) {
    let transport = world.transport().await;
    for (service, name) in [("", "n"), ("s", ""), ("s", "a.b"), ("s.#", "n"), ("s", "a*")] {
        let publisher = ConfigPublisher::<u8>::new(&transport, service, name).await;
        assert_eq!(publisher.unwrap_err().kind(), ErrorKind::Invalid);
        let config = Config::<u8>::builder(service, name).start(&transport).await;
        assert_eq!(config.unwrap_err().kind(), ErrorKind::Invalid);
    }
    for builder in [
        builder().refresh(SECOND / 2),
        builder().instance(""),
        builder().default_value(pricing(90)).check(|_| Err("too much".to_owned())),
    ] {
        assert_eq!(builder.start(&transport).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    let publisher = publisher_of::<String>(&transport, "other", Codec::default()).await;
    let error = publisher.publish(&"x".repeat(2_000_000)).await.unwrap_err();
    assert!(matches!(error, ConfigError::Codec(_)), "{error}");
    assert!(publisher.current().await.unwrap().is_none());
}

async fn a_rejected_value_is_a_problem_of_each_instance_until_it_is_corrected(world: &World) {
    let instance = async || {
        let transport = world.transport().await;
        let config = builder()
            .default_value(pricing(0))
            .check(|pricing| if pricing.discount > 50 { Err("too high".into()) } else { Ok(()) });
        let config = config.start(&transport).await.unwrap();
        (service(&transport).rpc(server()).start().await.unwrap(), config)
    };
    let admin = world.transport().await;
    let publisher = publisher_of::<Value>(&admin, "pricing", Codec::default()).await;
    let publish = async |discount: Value| {
        publisher.publish(&json!({ "discount": discount })).await.unwrap();
        sleep(SECOND).await;
    };
    let without_setting = service(&admin).rpc(server()).start().await.unwrap();
    publish(json!(50)).await;
    let (old, _config) = instance().await;
    for (wrong, reason) in [(json!(51), "too high"), (json!("ten"), "cannot decode")] {
        publish(wrong).await;
        let (new, _config) = instance().await;
        for running in [&old, &new] {
            let health = running.monitor().health();
            assert!(health.is_ready() && health.problems.len() == 1, "{:?}", health.problems);
            let problem = &health.problems[0];
            assert_eq!(problem.severity, Severity::Degraded);
            assert_eq!(problem.subject.as_deref(), Some("orders.pricing"));
            assert!(
                problem.message.contains(reason) && problem.message.contains("uses version"),
                "{problem:?}"
            );
        }
        assert_eq!(without_setting.monitor().health().problems, []);
        publish(json!(40)).await;
        for running in [&old, &new] {
            assert_eq!(running.monitor().health().problems, []);
        }
    }
}

async fn instances_that_start_after_rejected_values_use_the_last_valid_one(world: &World) {
    let publisher = start_publisher(&world.transport().await).await;
    for discount in [10, 20, 80, 90] {
        publisher.publish(&pricing(discount)).await.unwrap();
    }
    let instance = async || {
        let config = builder().default_value(pricing(0));
        let config =
            config.check(|it| if it.discount > 50 { Err("too high".into()) } else { Ok(()) });
        let config = config.start(&world.transport().await).await.unwrap();
        (current(&config), config.rejection().map(|it| it.version))
    };
    let expected = (Some((2, 20)), Some(4));
    assert_eq!(tokio::join!(instance(), instance(), instance()), (expected, expected, expected));
}

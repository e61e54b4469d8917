use postrider_core::{Address, Binding, Exchange, Message, Overflow, Queue, Topology};
use postrider_patterns::{
    Codec,
    config::{Config, ConfigPublisher},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    support::{SECOND, int, publish, take, with_codec},
    wire::{CODECS, assert_body, bind, bodies::encodings, connect, padded},
};

#[derive(Serialize, Deserialize)]
struct Pricing {
    discount: u8,
}

#[tokio::test(start_paused = true)]
async fn value() {
    for codec in CODECS {
        let transport = connect().await;
        bind(&*transport, Exchange::direct("config"), "heard", "value.orders.pricing").await;
        let configured = with_codec(&transport, codec);
        let publisher = ConfigPublisher::new(&configured, "orders", "pricing");
        publisher.await.unwrap().publish(&Pricing { discount: 10 }).await.unwrap();
        for queue in ["heard", "config_orders.pricing", "config_orders.pricing#replicated"] {
            let value = take(&*transport, queue).await;
            assert_body(&value, codec, r#"{"discount":10}"#, "81a8646973636f756e740a");
            assert_eq!(value.message_type.as_deref(), Some("config.value"));
            assert_eq!(int(&value, "postrider-config-version"), Some(1));
            assert_eq!(value.headers.len(), 1);
            assert!(value.message_id.is_some() && value.timestamp.is_some());
            assert!(value.durable && value.ttl.is_none());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reports() {
    for codec in CODECS {
        let transport = connect().await;
        bind(&*transport, Exchange::direct("config"), "heard", "report.orders.pricing").await;
        let config = Config::builder("orders", "pricing")
            .instance("i")
            .check(|pricing: &Pricing| match pricing.discount {
                0..=50 => Ok(()),
                _ => Err("too much".to_owned()),
            })
            .start(&with_codec(&transport, codec))
            .await
            .unwrap();
        let nothing = take(&*transport, "heard").await;
        assert_body(&nothing, codec, r#"{"instance":"i"}"#, "81a8696e7374616e6365a169");
        assert_eq!(nothing.message_type.as_deref(), Some("config.report"));
        assert_eq!(nothing.ttl, Some(10 * SECOND));
        assert!(!nothing.durable && nothing.headers.is_empty());

        let value = |version: i64, body: &'static str| {
            let to_all = Address::exchange("config", "value.orders.pricing");
            let value = Message::new(body)
                .with_type("config.value")
                .with_header("postrider-config-version", version);
            publish(&*transport, to_all, value)
        };
        value(3, r#"{"discount":10}"#).await;
        assert_body(
            &take(&*transport, "heard").await,
            codec,
            r#"{"instance":"i","version":3}"#,
            "82a8696e7374616e6365a169a776657273696f6e03",
        );
        value(4, r#"{"discount":90}"#).await;
        assert_body(
            &take(&*transport, "heard").await,
            codec,
            r#"{"instance":"i","version":3,"rejected":{"version":4,"reason":"too much"}}"#,
            "83a8696e7374616e6365a169a776657273696f6e03a872656a656374656482a776657273696f6e04\
             a6726561736f6ea8746f6f206d756368",
        );

        let question = Message::new("").with_type("config.ask");
        publish(&*transport, Address::exchange("config", "ask.orders.pricing"), question).await;
        let answer = take(&*transport, "heard").await;
        let answer: serde_json::Value =
            Codec::decode(answer.content_type.as_deref(), &answer.body).unwrap();
        assert_eq!(answer["rejected"]["version"], 4);

        drop(config);
        assert_body(
            &take(&*transport, "heard").await,
            codec,
            r#"{"instance":"i","version":3,"rejected":{"version":4,"reason":"too much"},"left":true}"#,
            "84a8696e7374616e6365a169a776657273696f6e03a872656a656374656482a776657273696f6e04\
             a6726561736f6ea8746f6f206d756368a46c656674c3",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn ask() {
    let transport = connect().await;
    bind(&*transport, Exchange::direct("config"), "heard", "ask.orders.pricing").await;
    let publisher = ConfigPublisher::<Pricing>::new(&transport, "orders", "pricing");
    let publisher = publisher.await.unwrap();
    let question = take(&*transport, "heard").await;
    assert_eq!(question.message_type.as_deref(), Some("config.ask"));
    assert_eq!(question.ttl, Some(10 * SECOND));
    assert!(question.body.is_empty() && question.headers.is_empty() && !question.durable);
    drop(publisher);
}

#[tokio::test(start_paused = true)]
async fn retained_value() {
    let transport = connect().await;
    let publisher = ConfigPublisher::new(&transport, "orders", "pricing").await.unwrap();
    publisher.publish(&Pricing { discount: 10 }).await.unwrap();
    let expected = Topology::new()
        .exchange(Exchange::direct("config"))
        .queue(
            Queue::classic("config_orders.pricing")
                .with_max_length(1)
                .with_overflow(Overflow::DropHead),
        )
        .bind(Binding::queue("config", "config_orders.pricing", "value.orders.pricing"))
        .queue(
            Queue::durable("config_orders.pricing#replicated")
                .without_delivery_limit()
                .with_max_length(1)
                .with_overflow(Overflow::DropHead),
        )
        .queue(
            Queue::durable("config_orders.pricing#history")
                .without_delivery_limit()
                .with_max_length(1)
                .with_overflow(Overflow::DropHead),
        )
        .bind(Binding::queue("config", "config_orders.pricing#history", "history.orders.pricing"));
    assert!(transport.plan(&expected).await.unwrap().is_up_to_date());
    assert_eq!(
        take(&*transport, "config_orders.pricing#history").await.body,
        r#"[{"version":1,"content_type":"application/msgpack","base64":"gahkaXNjb3VudAo="}]"#
    );
}

/// Returns the discount of an instance after values with these versions.
async fn discount_after(values: impl IntoIterator<Item = (i64, Message)>) -> Option<u8> {
    let transport = connect().await;
    let config = Config::<Pricing>::builder("orders", "pricing").start(&transport).await.unwrap();
    for (version, value) in values {
        let value =
            value.with_type("config.value").with_header("postrider-config-version", version);
        publish(&*transport, Address::exchange("config", "value.orders.pricing"), value).await;
    }
    sleep(SECOND).await;
    config.current().map(|current| current.value.discount)
}

#[tokio::test(start_paused = true)]
async fn encodings_and_limits_of_values() {
    let value = json!({"discount": 10});
    for message in encodings(&value) {
        assert_eq!(discount_after([(1, message)]).await, Some(10));
    }
    for (version, bytes, expected) in [
        ((1 << 53) - 1, 1 << 20, Some(10)),
        (1, (1 << 20) + 1, None),
        (0, 100, None),
        (1 << 53, 100, None),
    ] {
        let message = Message::new(padded(value.clone(), bytes));
        assert_eq!(discount_after([(version, message)]).await, expected, "{version}, {bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn version_and_message_id_order_values() {
    let value = |(version, id, discount): (i64, &'static str, i8)| {
        (version, Message::new(json!({"discount": discount}).to_string()).with_message_id(id))
    };
    for (values, expected) in [
        ([(2, "a", 1), (1, "b", 2)], Some(1)),
        ([(2, "a", -1), (1, "b", 2)], None),
        ([(1, "a", 1), (1, "b", 2)], Some(2)),
        ([(1, "b", 1), (1, "a", 2)], Some(1)),
    ] {
        assert_eq!(discount_after(values.map(value)).await, expected, "{values:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_report_needs_only_its_instance() {
    let nulls =
        json!({"instance": "i", "version": null, "rejected": null, "left": null, "more": 1});
    for report in [json!({"instance": "i"}), nulls].iter().flat_map(encodings) {
        let transport = connect().await;
        let publisher = ConfigPublisher::<Pricing>::new(&transport, "orders", "pricing");
        let publisher = publisher.await.unwrap();
        let address = Address::exchange("config", "report.orders.pricing");
        publish(&*transport, address, report.with_type("config.report")).await;
        sleep(SECOND).await;
        assert!(publisher.reports().borrow().contains_key("i"));
    }
}

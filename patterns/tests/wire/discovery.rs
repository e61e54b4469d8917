use postrider_core::{Address, Exchange, Message, Queue};
use postrider_patterns::discovery::{Announcement, InstanceHealth, Registry, Version};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    support::{SECOND, declare_queue, int, publish, take, with_codec},
    wire::{CODECS, assert_body, bind, bodies::encodings, connect, padded},
};

/// Replaces the ID by zeros of the same length.
fn replace_id(message: &Message, id: &str) -> Message {
    let id = id.as_bytes();
    let mut body = message.body.to_vec();
    let at = body.windows(id.len()).position(|window| window == id).expect("the id");
    body[at..at + id.len()].fill(b'0');
    let mut message = message.clone();
    message.body = body.into();
    message
}

#[tokio::test(start_paused = true)]
async fn announcement_and_leave() {
    const ID: &str = "000000000000000000000000000000000000";
    for codec in CODECS {
        let transport = connect().await;
        bind(&*transport, Exchange::topic("discovery"), "heard", "announce.inventory").await;
        let announcer = Announcement::new("inventory", Version::new(1, 4, 0))
            .methods(["reserve"])
            .metadata("zone", "north")
            .health(InstanceHealth::Degraded("slow".into()))
            .start(&with_codec(&transport, codec))
            .await
            .unwrap();
        let id = announcer.id().to_owned();
        let announced = take(&*transport, "heard").await;
        assert_body(
            &replace_id(&announced, &id),
            codec,
            &format!(
                r#"{{"service":"inventory","instance":"{ID}","sequence":1,"version":"1.4.0","lease_ms":15000,"health":"degraded","reason":"slow","methods":["reserve"],"metadata":{{"zone":"north"}}}}"#
            ),
            "89a773657276696365a9696e76656e746f7279a8696e7374616e6365d924303030303030303030\
             303030303030303030303030303030303030303030303030303030a873657175656e636501a776\
             657273696f6ea5312e342e30a86c656173655f6d73cd3a98a66865616c7468a864656772616465\
             64a6726561736f6ea4736c6f77a76d6574686f647391a772657365727665a86d65746164617461\
             81a47a6f6e65a56e6f727468",
        );
        assert_eq!(announced.message_type.as_deref(), Some("discovery.announce"));
        assert_eq!(announced.ttl, Some(15 * SECOND));
        assert!(!announced.durable && announced.headers.is_empty());

        announcer.leave().await.unwrap();
        let left = take(&*transport, "heard").await;
        assert_body(
            &replace_id(&left, &id),
            codec,
            &format!(r#"{{"service":"inventory","instance":"{ID}","sequence":2}}"#),
            "83a773657276696365a9696e76656e746f7279a8696e7374616e6365d924303030303030303030\
             303030303030303030303030303030303030303030303030303030a873657175656e636502",
        );
        assert_eq!(left.message_type.as_deref(), Some("discovery.leave"));
    }
}

#[tokio::test(start_paused = true)]
async fn probe_and_echo() {
    let transport = connect().await;
    bind(&*transport, Exchange::topic("discovery"), "all", "probe").await;
    bind(&*transport, Exchange::topic("discovery"), "one", "probe.inventory").await;
    bind(&*transport, Exchange::topic("discovery"), "echoes", "echo.#").await;
    let all = Registry::new(&transport).await.unwrap();
    let one = Registry::builder(&transport).services(["inventory"]).start().await.unwrap();
    for queue in ["all", "one"] {
        let probe = take(&*transport, queue).await;
        assert_eq!(probe.message_type.as_deref(), Some("discovery.probe"));
        assert!(probe.reply_to.as_ref().unwrap().starts_with("discovery.registry."));
        assert_eq!(probe.ttl, Some(10 * SECOND));
        assert!(probe.body.is_empty() && !probe.durable);
    }
    let echo = take(&*transport, "echoes").await;
    assert_eq!(echo.message_type.as_deref(), Some("discovery.echo"));
    assert_eq!(int(&echo, "postrider-echo"), Some(1));
    assert!(echo.body.is_empty());
    drop((all, one));
}

#[tokio::test(start_paused = true)]
async fn minimal_announcement() {
    let transport = connect().await;
    let registry = Registry::new(&transport).await.unwrap();
    let minimal = Message::new(r#"{"service":"inventory","instance":"i","sequence":1}"#)
        .with_type("discovery.announce");
    let to_all = Address::exchange("discovery", "announce.inventory");
    publish(&*transport, to_all, minimal).await;
    registry.current().await.unwrap();
    let known = registry.instances("inventory");
    assert_eq!(known.len(), 1);
    assert_eq!(known[0].version, Version::new(0, 0, 0));
    assert_eq!(known[0].health, InstanceHealth::Healthy);
}

#[tokio::test(start_paused = true)]
async fn answers_to_a_probe() {
    let transport = connect().await;
    let announcer = Announcement::new("inventory", Version::new(1, 0, 0));
    let announcer = announcer.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let probe = |reply_to: &'static str| {
        Message::new("").with_type("discovery.probe").with_reply_to(reply_to)
    };
    publish(&*transport, Address::exchange("discovery", "probe.inventory"), probe("replies")).await;
    let answer = take(&*transport, "replies").await;
    assert_eq!(answer.message_type.as_deref(), Some("discovery.announce"));
    bind(&*transport, Exchange::topic("discovery"), "heard", "announce.#").await;
    let without_reply_to = Message::new("").with_type("discovery.probe");
    publish(&*transport, Address::exchange("discovery", "probe"), without_reply_to).await;
    let answer = take(&*transport, "heard").await;
    assert_eq!(answer.message_type.as_deref(), Some("discovery.announce"));
    announcer.leave().await.unwrap();
}

fn minimal() -> Value {
    json!({"service": "inventory", "instance": "i", "sequence": 1})
}

async fn is_known_after(seconds: u32, announcement: Message) -> bool {
    let transport = connect().await;
    let registry = Registry::new(&transport).await.unwrap();
    let to_all = Address::exchange("discovery", "announce.inventory");
    publish(&*transport, to_all, announcement.with_type("discovery.announce")).await;
    sleep(seconds * SECOND).await;
    !registry.services().is_empty()
}

#[tokio::test(start_paused = true)]
async fn announcements_have_any_encoding_and_a_default_lease() {
    for message in encodings(&minimal()) {
        assert!(is_known_after(15, message.clone()).await);
        assert!(!is_known_after(17, message).await);
    }
}

#[tokio::test(start_paused = true)]
async fn limits_of_announcements() {
    let names = json!(["i", "a.b c", "é".repeat(50)]);
    let invalid_names = json!([null, "", "x".repeat(101), "a*", "a#", "a\n"]);
    for (field, valid, invalid) in [
        ("service", &names, &invalid_names),
        ("instance", &names, &invalid_names),
        ("sequence", &json!([0, u64::MAX]), &json!([null, -1])),
        ("lease_ms", &json!([null, 1_000, 3_600_000]), &json!([999, 3_600_001])),
        ("health", &json!([null, "healthy", "degraded", "unhealthy"]), &json!(["fine"])),
        ("version", &json!([null, "1.4.0-rc.1"]), &json!(["1.4"])),
    ] {
        for (values, is_valid) in [(valid, true), (invalid, false)] {
            for value in values.as_array().unwrap() {
                let mut body = minimal();
                body[field] = value.clone();
                let is_known = is_known_after(1, Message::new(body.to_string())).await;
                assert_eq!(is_known, is_valid, "{body}");
            }
        }
    }
    assert!(is_known_after(1, Message::new(padded(minimal(), 16 * 1024))).await);
    assert!(!is_known_after(1, Message::new(padded(minimal(), 16 * 1024 + 1))).await);
}

#[tokio::test(start_paused = true)]
async fn sequence_orders_announcements_but_not_the_leave() {
    let transport = connect().await;
    let registry = Registry::new(&transport).await.unwrap();
    let send = async |kind: &'static str, sequence: u64, major: u64| {
        let mut body = minimal();
        body["sequence"] = sequence.into();
        body["version"] = format!("{major}.0.0").into();
        let to_all = Address::exchange("discovery", "announce.inventory");
        publish(&*transport, to_all, Message::new(body.to_string()).with_type(kind)).await;
        sleep(SECOND).await;
        registry.instances("inventory").first().map(|instance| instance.version.major)
    };
    for (sequence, major, known) in [(5, 1, 1), (4, 2, 1), (5, 3, 1), (9, 4, 4)] {
        assert_eq!(send("discovery.announce", sequence, major).await, Some(known));
    }
    assert_eq!(send("discovery.leave", 1, 4).await, None);
    sleep(27 * SECOND).await;
    assert_eq!(send("discovery.announce", 10, 5).await, None);
}

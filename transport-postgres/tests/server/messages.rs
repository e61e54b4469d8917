//! Text that means something to PostgreSQL means nothing in a message.

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Binding, DeadLetter, Envelope, Exchange, HeaderValue, Headers, MAX_HEADER_LEVELS,
    Message, PublisherExt, PublisherOptions, Queue, Topology, Transport, Verdict,
};

use crate::support::{Database, consume, next, send};

#[tokio::test]
async fn keeps_nul_and_extreme_values_also_in_dead_letters() {
    let database = Database::create().await;
    let name = "postrider_broker.'\"\\{ä,}";
    let queue = Queue::durable(name).with_max_length(u64::MAX);
    let queue = queue.with_dead_letter(DeadLetter::to("amq.headers"));
    let transport = database.transport_with(queue.clone()).await;
    let by_nul = Binding::queue("amq.headers", "dead", "").with_argument("a\0", "\0");
    let topology = Topology::new().queue(queue).queue(Queue::durable("dead")).bind(by_nul);
    transport.declare(&topology).await.unwrap();
    assert!(transport.plan(&topology).await.unwrap().is_up_to_date());

    let nest = |inner, _| HeaderValue::Map(Headers::from_iter([("\0", inner)]));
    let deepest = (1..MAX_HEADER_LEVELS).fold(DateTime::<Utc>::MIN_UTC.into(), nest);
    let message = Message::new("\0")
        .with_key("a\0b")
        .with_deadline(DateTime::<Utc>::MAX_UTC)
        .with_header("z", deepest)
        .with_header("numbers", vec![1.0.into(), f64::MIN_POSITIVE.into(), i64::MIN.into()])
        .with_header("a\0", "\0");
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(Envelope::new(Address::queue(name), message.clone())).await.unwrap();
    let delivery = next(&mut consume(&transport, name).await).await;
    assert_eq!(*delivery.message(), message);
    delivery.reject("\0");
    let mut letter = next(&mut consume(&transport, "dead").await).await.message().clone();
    assert_eq!(letter.headers.remove("postrider-reason"), Some("\0".into()));
    letter.headers.retain(|name, _| !name.starts_with("x-"));
    assert_eq!(letter, message);
    database.delete().await;
}

#[tokio::test]
async fn topic_patterns_have_no_other_special_characters() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let word: String = (' '..='~').filter(|it| *it != '.').chain(['ä']).collect();
    let topology = Topology::new()
        .exchange(Exchange::topic("x"))
        .bind(Binding::queue("x", "q", format!("*.{word}")))
        .bind(Binding::queue("x", "q", "*.a+"))
        .bind(Binding::queue("x", "q", "#.".repeat(120) + "end"));
    transport.declare(&topology).await.unwrap();
    for (key, verdict) in [
        (format!("1.{word}"), Verdict::Accepted),
        (format!("1.{word}."), Verdict::Unroutable),
        ("1.a+".to_owned(), Verdict::Accepted),
        ("1.aa".to_owned(), Verdict::Unroutable),
        ("a.".repeat(120) + "end", Verdict::Accepted),
        ("a.".repeat(120) + "bend", Verdict::Unroutable),
    ] {
        let envelope = Envelope::new(Address::exchange("x", key.clone()), Message::new(""));
        assert_eq!(publisher.send(envelope).await.unwrap().await, verdict, "{key}");
    }
    database.delete().await;
}

#[tokio::test]
async fn delivers_a_row_with_malformed_properties() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    send(&transport, "q", ["body"]).await;
    let edit = r#"update postrider_broker.messages set properties = '{"key": 7, "later": 1, "type": "a"}'"#;
    database.execute(edit).await;
    let delivery = next(&mut consume(&transport, "q").await).await;
    assert_eq!(*delivery.message(), Message::new("body").with_type("a"));
    assert!(delivery.info().malformed.as_ref().unwrap().contains("properties"));
    database.delete().await;
}

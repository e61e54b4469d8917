//! The function `publish`.

use std::time::Duration;

use postrider_core::{
    Address, Binding, Exchange, HeaderValue, Overflow, Queue, Topology, Transport,
};
use postrider_transport_postgres::{MIGRATIONS, Postgres, migration_scripts};

use crate::support::{Database, connect, consume, next, send};

#[tokio::test]
async fn a_trigger_submits_a_task_only_if_its_transaction_commits() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("send_email")).await;
    database
        .execute(
            "create table users (email text);
            create function welcome() returns trigger language plpgsql as $$ begin
                perform postrider_broker.publish(queue => 'send_email', body => jsonb_build_object('to', new.email));
                return new;
            end $$;
            create trigger welcome after insert on users for each row execute function welcome();",
        )
        .await;
    let mut consumer = consume(&transport, "send_email").await;
    database.execute("begin; insert into users values ('never'); rollback").await;
    database
        .execute("begin isolation level serializable; insert into users values ('änn'); commit")
        .await;
    let delivery = next(&mut consumer).await;
    let message = delivery.message();
    assert_eq!(message.body, r#"{"to": "änn"}"#);
    assert_eq!(message.message_type.as_deref(), Some("send_email"));
    assert_eq!(message.content_type.as_deref(), Some("application/json"));
    let id: postrider_core::reexports::uuid::Uuid =
        message.message_id.as_ref().unwrap().parse().unwrap();
    assert_eq!(id.get_version_num(), 7);
    assert!(message.durable && message.timestamp.is_some() && delivery.info().malformed.is_none());
    assert_eq!(database.count("postrider_broker.messages").await, 1);
    database.delete().await;
}

#[tokio::test]
async fn an_event_reaches_each_subscriber_with_its_properties() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("all")).await;
    let topology = Topology::new()
        .exchange(Exchange::topic("event_bus"))
        .exchange(Exchange::headers("tenants"))
        .queue(Queue::durable("north"))
        .bind(Binding::queue("event_bus", "all", "order.*"))
        .bind(Binding::exchange("event_bus", "tenants", "order.#"))
        .bind(Binding::queue("tenants", "north", "").with_argument("tenant", "north"));
    transport.declare(&topology).await.unwrap();
    database
        .execute(
            r#"select postrider_broker.publish(exchange => 'event_bus', type => 'nobody.cares', body => '0');
            select postrider_broker.publish(
                exchange => 'event_bus', type => 'order.created', body => '1', message_id => 'm', correlation_id => 'c',
                key => 'k', priority => 9, delay => '10 ms', ttl => '1 hour', notify => true,
                headers => '{"tenant": "north", "number": -7}')"#,
        )
        .await;
    for queue in ["all", "north"] {
        let delivery = next(&mut consume(&transport, queue).await).await;
        assert_eq!(*delivery.address(), Address::exchange("event_bus", "order.created"));
        let message = delivery.message();
        let texts = [&message.message_id, &message.correlation_id, &message.key];
        assert_eq!(texts.map(|text| text.as_deref().unwrap()), ["m", "c", "k"]);
        assert_eq!((message.priority, message.ttl), (Some(9), Some(Duration::from_secs(3_600))));
        assert_eq!(message.headers.get("number"), Some(&HeaderValue::Int(-7)));
    }
    database.delete().await;
}

#[tokio::test]
async fn tasks_without_a_priority_have_priority_4() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    for (body, priority) in [("3", "3"), ("4", "null"), ("5", "5")] {
        let sql = format!("select postrider_broker.publish('{body}', 'q', priority => {priority})");
        database.execute(&sql).await;
    }
    let mut consumer = consume(&transport, "q").await;
    for body in ["5", "4", "3"] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.message().body, body);
        delivery.ack();
    }
    database.delete().await;
}

#[tokio::test]
async fn errors_name_their_cause() {
    let database = Database::create().await;
    let full = Queue::durable("q").with_max_length(1).with_overflow(Overflow::RejectPublish);
    let _transport = database.transport_with(full).await;
    database.execute("update postrider_broker.settings set max_message_size = 4").await;
    database.execute("select postrider_broker.publish('1', 'q')").await;
    for (arguments, code, cause) in [
        ("'1', 'q'", "PR429", "the queue 'q' is full"),
        ("'1', 'r'", "PR404", "no queue 'r'"),
        ("'1', exchange => 'x', type => 't'", "PR404", "no exchange 'x'"),
        ("'12345', 'q'", "PR413", "5 bytes"),
        ("null, 'q'", "22023", "body"),
        ("'1'", "22023", "either a queue or an exchange"),
        ("'1', 'q', 'amq.topic'", "22023", "either a queue or an exchange"),
        ("'1', exchange => 'amq.topic'", "22023", "routing_key"),
        ("'1', 'q', type => repeat('t', 256)", "22023", "255 bytes"),
        ("'1', 'q', priority => 256", "22023", "priority"),
        ("'1', 'q', delay => '-1 s'", "22023", "delay"),
        ("'1', 'q', ttl => '50 days'", "22023", "ttl"),
        ("'1', 'q', headers => '[]'", "22023", "object"),
        (r#"'1', 'q', headers => '{"h": 1.5}'"#, "22023", "header 'h'"),
    ] {
        let sql = format!("select postrider_broker.publish({arguments})");
        let error = database.client.batch_execute(&sql).await.unwrap_err();
        let error = error.as_db_error().unwrap();
        assert!(error.code().code() == code && error.message().contains(cause), "{sql}: {error}");
    }
    database.delete().await;
}

#[tokio::test]
async fn an_open_transaction_delays_nobody_and_leaves_no_rows_in_a_deleted_queue() {
    let database = Database::create().await;
    let queue = Queue::durable("q").with_max_length(100).with_overflow(Overflow::DropHead);
    let transport = database.transport_with(queue.clone()).await;
    let user = connect(&database.url).await;
    user.batch_execute("begin; select postrider_broker.publish('1', 'q')").await.unwrap();
    assert!(send(&transport, "q", ["2"]).await[0].is_accepted());
    transport.remove(&Topology::new().queue(queue)).await.unwrap();
    user.batch_execute("commit").await.unwrap();
    database.wait_for_count("postrider_broker.messages", 0).await;
    database.wait_for_count("postrider_broker.usage", 0).await;
    database.delete().await;
}

#[tokio::test]
async fn brokers_in_other_schemas_are_separate_and_can_be_migrated_by_hand() {
    let database = Database::create().await;
    let url = format!("{}?schema=my-shop", database.url);
    database.execute(MIGRATIONS[0]).await;
    database.execute(&migration_scripts(&url).unwrap()[0]).await;
    let default = database.transport_with(Queue::durable("q")).await;
    let shop = Postgres::connect(&url).await.unwrap();
    assert_eq!([default.virtual_host(), shop.virtual_host()], ["/", "my-shop"]);
    assert_eq!(shop.queue_info("q").await.unwrap(), None);
    shop.declare(&Topology::new().queue(Queue::durable("q"))).await.unwrap();
    database.execute(r#"select "my-shop_broker".publish('1', 'q')"#).await;
    assert_eq!(next(&mut consume(&shop, "q").await).await.message().body, "1");
    assert_eq!(database.count("postrider_broker.messages").await, 0);
    database.delete().await;
}

/// The server could not send such a message to a consumer, and it would stay at the head of its queue.
#[tokio::test]
async fn refuses_text_that_is_not_utf8() {
    let database =
        Database::create_with("encoding 'SQL_ASCII' locale 'C' template template0").await;
    let _transport = database.transport_with(Queue::durable("jobs")).await;
    for name in ["type", "key", "message_id", "correlation_id"] {
        let sql = format!("select postrider_broker.publish('{{}}', 'jobs', {name} => E'caf\\xe9')");
        let error = database.client.batch_execute(&sql).await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), "22021", "{name}");
    }
    assert_eq!(database.count("postrider_broker.messages").await, 0);
    database.delete().await;
}

/// The slots are those in the tests of ordered subscriptions.
#[tokio::test]
async fn an_event_has_the_slot_of_its_key() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("all")).await;
    let events = Topology::new().exchange(Exchange::topic("events"));
    transport.declare(&events.bind(Binding::queue("events", "all", "#"))).await.unwrap();
    let mut consumer = consume(&transport, "all").await;
    for (key, slot) in [("order-7", "52"), ("customer-4", "2"), ("", "27")] {
        let arguments = format!("'0', exchange => 'events', type => 't', key => '{key}'");
        database.execute(&format!("select postrider_broker.publish({arguments})")).await;
        let delivery = next(&mut consumer).await;
        let header = delivery.message().headers.get("postrider-key-slot").unwrap();
        assert_eq!(header.as_text(), Some(slot), "{key}");
        delivery.ack();
    }
    database.delete().await;
}

//! What logs and errors show of the values in a store and a broker.

use std::sync::{Arc, Mutex};

use log::{LevelFilter, Log, Metadata, Record};
use postrider_core::{Queue, Topology, Transport};
use postrider_patterns::{HandlerError, Store, SubmitOptions, Task, WorkQueue, store::ItemQuery};
use postrider_store_postgres::PostgresStore;
use postrider_transport_postgres::Postgres;
use serde::{Deserialize, Serialize};

use crate::support::TestDatabase;

const SECRET: &str = "ann@example.org";

#[derive(Serialize, Deserialize)]
struct Mail(String);

impl Task for Mail {
    const TYPE: &'static str = "mail";
}

struct Lines(Mutex<String>);

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let line = format!("{}\n", record.args());
        self.0.lock().unwrap().push_str(&line);
    }

    fn flush(&self) {}
}

#[tokio::test]
async fn debug_logs_have_no_payloads() {
    static LINES: Lines = Lines(Mutex::new(String::new()));
    log::set_logger(&LINES).unwrap();
    let database = TestDatabase::create().await;
    let transport: Arc<dyn Transport> = Arc::new(Postgres::connect(&database.url).await.unwrap());
    let store: Arc<dyn Store> = Arc::new(PostgresStore::connect(&database.url).await.unwrap());
    transport.declare(&Topology::new().queue(Queue::durable("mail"))).await.unwrap();
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();

    log::set_max_level(LevelFilter::Trace);
    for options in [SubmitOptions::default(), SubmitOptions::default().stored()] {
        queue.submit_with(&Mail(SECRET.to_owned()), options).await.unwrap();
    }
    log::set_max_level(LevelFilter::Off);

    let lines = LINES.0.lock().unwrap().clone();
    let as_numbers = format!("{:?}", SECRET.as_bytes());
    assert!(lines.contains("with parameters"), "{lines}");
    assert!(
        !lines.contains(SECRET) && !lines.contains(as_numbers.trim_matches(['[', ']'])),
        "{lines}"
    );
    database.delete().await;
}

#[tokio::test]
async fn an_http_client_does_not_read_the_text_of_the_server() {
    let database = TestDatabase::create().await;
    let query = ItemQuery::new("orders", 1).with_after("\0");
    let error = HandlerError::from(database.open().await.items(&query).await.unwrap_err());
    let text = "read: a text contains a character that cannot be stored, such as NUL (code 22021)";
    assert_eq!((error.http_status(), error.http_message()), (400, text));
    database.delete().await;
}

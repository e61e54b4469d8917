use std::{env, time::Duration};

use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Env, Envelope, Message, PublisherOptions, Queue,
    Topology, Transport, Verdict,
};
use postrider_testkit::wait::eventually_async;
use postrider_transport_postgres::Postgres;
use tokio::time::timeout;
use tokio_postgres::{Client, NoTls};

/// Only a failing test waits so long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// An empty database, which is deleted after a successful test.
pub(crate) struct Database {
    name: String,
    pub(crate) url: String,
    pub(crate) client: Client,
}

impl Database {
    pub(crate) async fn create() -> Self {
        Self::create_with("").await
    }

    pub(crate) async fn create_with(options: &str) -> Self {
        let name = format!("test_{}", Env::system().new_id().simple());
        let server = connect(&url_in("POSTRIDER_POSTGRES_URL", None)).await;
        server.batch_execute(&format!("create database {name} {options}")).await.unwrap();
        let url = url_in("POSTRIDER_POSTGRES_URL", Some(&name));
        Self { name, client: connect(&url).await, url }
    }

    pub(crate) fn pooled_url(&self) -> String {
        url_in("POSTRIDER_PGBOUNCER_URL", Some(&self.name))
    }

    pub(crate) async fn transport_with(&self, queue: Queue) -> Postgres {
        let transport = Postgres::connect(&self.url).await.unwrap();
        transport.declare(&Topology::new().queue(queue)).await.unwrap();
        transport
    }

    pub(crate) async fn execute(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap();
    }

    pub(crate) async fn count(&self, rows: &str) -> i64 {
        self.client.query_one(&format!("select count(*) from {rows}"), &[]).await.unwrap().get(0)
    }

    pub(crate) async fn wait_for_count(&self, rows: &str, expected: i64) {
        let count = async || (rows, self.count(rows).await);
        eventually_async(count, |(_, count)| *count == expected).await;
    }

    pub(crate) async fn delete(self) {
        let server = connect(&url_in("POSTRIDER_POSTGRES_URL", None)).await;
        server.batch_execute(&format!("drop database {} with (force)", self.name)).await.unwrap();
    }
}

fn url_in(variable: &str, database: Option<&str>) -> String {
    let url = env::var(variable)
        .unwrap_or_else(|_| panic!("{variable} is not set; see scripts/brokers help"));
    let (server, default) = url.rsplit_once('/').unwrap();
    format!("{server}/{}", database.unwrap_or(default))
}

pub(crate) async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Sends the bodies as one batch.
pub(crate) async fn send(
    transport: &Postgres,
    queue: &str,
    bodies: impl IntoIterator<Item = impl ToString>,
) -> Vec<Verdict> {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let to_queue =
        |body: String| Envelope::new(Address::queue(queue.to_owned()), Message::new(body));
    let envelopes = bodies.into_iter().map(|body| to_queue(body.to_string())).collect();
    futures_util::future::join_all(publisher.send_batch(envelopes).await.unwrap()).await
}

pub(crate) async fn consume(transport: &Postgres, queue: &str) -> Consumer {
    transport.consumer(queue, ConsumerOptions::default()).await.unwrap()
}

pub(crate) async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(PATIENCE, consumer.recv()).await.expect("a delivery").unwrap().unwrap()
}

/// Publishes and acknowledges so many messages.
pub(crate) async fn pass(transport: &Postgres, queue: &str, count: usize) {
    let mut consumer = consume(transport, queue).await;
    let receive = async {
        for _ in 0..count {
            next(&mut consumer).await.ack();
        }
    };
    let (verdicts, ()) = tokio::join!(send(transport, queue, 0..count), receive);
    assert!(verdicts.iter().all(Verdict::is_accepted));
}

/// The `host:port` of a URL.
pub(crate) fn address_in(url: &str) -> &str {
    url.split(['@', '/']).nth(3).unwrap()
}

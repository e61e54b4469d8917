//! Everything that keeps the rows of settled messages is named.

use std::{
    fmt::{self, Write},
    sync::{Arc, LazyLock, Mutex},
    time::Duration,
};

use postrider_core::{Queue, Topology, Transport};
use postrider_transport_postgres::Postgres;
use tokio::time::{sleep, timeout};
use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};

use crate::{
    own_server::OwnServer,
    support::{Database, PATIENCE, connect, pass},
};

const REPORT: &str = "begin isolation level repeatable read; select";

static WARNINGS: LazyLock<Warnings> = LazyLock::new(|| {
    let warnings = Warnings::default();
    tracing::subscriber::set_global_default(warnings.clone()).unwrap();
    warnings
});

/// Collects the fields of warnings.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<String>>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            write!(self.0.lock().unwrap(), "{field}={value:?} ").unwrap();
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

async fn pass_until_warned(url: &str, expected: &[&str]) {
    let warnings = &WARNINGS.0;
    let transport = Postgres::connect(url).await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("q"))).await.unwrap();
    let warned = async {
        while !expected.iter().all(|it| warnings.lock().unwrap().contains(it)) {
            pass(&transport, "q", 2_500).await;
            sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(2 * PATIENCE, warned).await.unwrap_or_else(|_| panic!("{warnings:?}"));
    pass(&transport, "q", 100).await;
}

#[tokio::test]
async fn warnings_name_each_long_transaction() {
    let database = Database::create().await;
    let (mut reports, mut expected) = (Vec::new(), Vec::new());
    for name in ["monthly-report", "weekly-report"] {
        let report = connect(&format!("{}?application_name={name}", database.url)).await;
        report.batch_execute(REPORT).await.unwrap();
        let pid: i32 = report.query_one("select pg_backend_pid()", &[]).await.unwrap().get(0);
        expected.push(format!("end it pid={pid} application={name}"));
        reports.push(report);
    }
    pass_until_warned(&database.url, &[&expected[0], &expected[1]]).await;
    database.delete().await;
}

mod tag_own_postgres {
    use super::*;

    #[tokio::test]
    async fn warnings_name_a_slot_and_a_prepared_transaction() {
        let primary = OwnServer::primary();
        primary
            .connect()
            .await
            .batch_execute("alter system set max_prepared_transactions = 1")
            .await
            .unwrap();
        primary.restart();
        let (standby, client) = (primary.standby(), primary.connect().await);
        client
            .batch_execute("select pg_create_physical_replication_slot('reports')")
            .await
            .unwrap();
        standby.set("hot_standby_feedback", "on").await;
        standby.set("primary_slot_name", "reports").await;
        primary
            .wait_until("exists (select from pg_replication_slots where xmin is not null)")
            .await;
        let report = standby.connect().await;
        report.batch_execute(REPORT).await.unwrap();
        client.batch_execute("begin; prepare transaction 'forgotten'").await.unwrap();
        pass_until_warned(&primary.url(), &["slot=reports", "gid=forgotten"]).await;
    }
}

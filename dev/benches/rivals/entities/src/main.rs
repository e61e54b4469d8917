//! Runs one workload of the benchmark `entities` with cqrs-es, and prints its figures.

#[path = "../../../src/bin/entities/workloads.rs"]
mod workloads;

use std::{convert::Infallible, env, time::Duration};

use cqrs_es::{
    Aggregate, AggregateError, DomainEvent, EventStore,
    event_sink::EventSink,
    persist::{PersistedEventRepository, PersistedEventStore, SerializedEvent},
};
use postgres_es::{PostgresCqrs, PostgresEventRepository, postgres_cqrs};
use serde::{Deserialize, Serialize};
use serde_json::{json, to_value};
use sqlx::postgres::PgPoolOptions;
use tokio::time::sleep;

use crate::workloads::{Bank, Booked, CALLERS, Run};

/// From `db/init.sql` of postgres-es.
const TABLE: &str = "create table events (
    aggregate_type text not null, aggregate_id text not null, sequence bigint check (sequence >= 0) not null,
    event_type text not null, event_version text not null, payload json not null, metadata json not null,
    primary key (aggregate_type, aggregate_id, sequence))";

impl DomainEvent for Booked {
    fn event_type(&self) -> String {
        "account.booked".into()
    }

    fn event_version(&self) -> String {
        "1".into()
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Account {
    cents: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Command = u64;
    type Event = Booked;
    type Error = Infallible;
    type Services = ();

    async fn handle(
        &mut self,
        cents: u64,
        _: &(),
        sink: &EventSink<Self>,
    ) -> Result<(), Infallible> {
        sink.write(Booked::decide(cents), self).await;
        Ok(())
    }

    fn apply(&mut self, event: Booked) {
        self.cents += event.cents;
    }
}

struct Accounts {
    repository: PostgresEventRepository,
    store: PersistedEventStore<PostgresEventRepository, Account>,
    framework: PostgresCqrs<Account>,
    /// cqrs-es leaves conflicts to its user, who may repeat them at once or after a pause.
    has_backoff: bool,
}

impl Bank for Accounts {
    async fn create(&self, id: &str, commits: u64, events: u64) -> workloads::Result {
        for commit in 0..commits {
            let serialize = |number| {
                let event = Booked::new(1);
                Ok(SerializedEvent {
                    aggregate_id: id.into(),
                    sequence: (commit * events + number) as usize,
                    aggregate_type: Account::TYPE.into(),
                    event_type: event.event_type(),
                    event_version: event.event_version(),
                    payload: to_value(&event)?,
                    metadata: json!({}),
                })
            };
            let events = (1..=events).map(serialize).collect::<serde_json::Result<Vec<_>>>()?;
            self.repository.persist::<Account>(&events, None).await?;
        }
        Ok(())
    }

    async fn load(&self, id: &str) -> workloads::Result<u64> {
        Ok(self.store.load_aggregate(id).await?.aggregate.cents)
    }

    async fn update(&self, id: &str, cents: u64) -> workloads::Result {
        let mut max_pause_ms = 2;
        loop {
            match self.framework.execute(id, cents).await {
                Err(AggregateError::AggregateConflict) => {}
                result => return Ok(result?),
            }
            if self.has_backoff {
                max_pause_ms = (max_pause_ms * 2).min(128);
                sleep(Duration::from_millis(fastrand::u64(..max_pause_ms))).await;
            }
        }
    }
}

#[tokio::main]
async fn main() -> workloads::Result {
    let run = Run::parse(env::args().skip(1).collect())?;
    // The test would cost each statement another round trip.
    let options = PgPoolOptions::new().test_before_acquire(false);
    let pool = options.min_connections(CALLERS).max_connections(CALLERS).connect(&run.url).await?;
    sqlx::query(TABLE).execute(&pool).await?;
    let accounts = Accounts {
        repository: PostgresEventRepository::new(pool.clone()),
        store: PersistedEventStore::new_event_store(PostgresEventRepository::new(pool.clone())),
        framework: postgres_cqrs(pool, Vec::new(), ()),
        has_backoff: run.contestant.ends_with("backoff"),
    };
    println!("{:?}", run.measure(accounts).await?);
    Ok(())
}

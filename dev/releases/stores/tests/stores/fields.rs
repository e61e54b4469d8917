//! The names inside the records of the stores and of the SQLite broker. Both stores keep the same bytes, so SQLite stands for both.
//!
//! Reading alone would miss a renamed field that has a default or an alias.

use std::collections::{BTreeMap, BTreeSet};

use postrider::saga::SagaInfo;
use serde::{Deserialize, de::IgnoredAny};

use crate::{
    database::Database,
    releases::{WITH_CLIENT, WITH_ENTITIES, WITH_JOBS, WITH_REPAIRS, WITH_STORES, WITH_WORKFLOWS},
    sqlite::Sqlite,
};

/// These queries return the kind and the contents of each record.
const STORE: &str = "select kind, data from PREFIX_items
    union all select 'journal', data from PREFIX_journal
    union all select 'event', data from PREFIX_events
    union all select 'outbox', data from PREFIX_outbox";
const BROKER: &str = "select 'exchange', definition from postrider_broker_exchanges
    union all select 'queue', definition from postrider_broker_queues
    union all select 'binding', arguments from postrider_broker_bindings
    union all select 'message', properties from postrider_broker_contents
    union all select 'session', topology from postrider_broker_sessions where topology is not null";

/// Released fields that today's code ignores, and no longer writes, each with the fields inside it.
const IGNORED: &[&str] = &[
    "outbox.message.headers.postrider-outbox-in-memory",
    "postrider.member",
    "postrider.presence.has_members",
    "postrider.saga_mail.recall.is_chosen",
];

/// What a migration deletes, or moves out of records that no fixture has. The tests of upgrades read a moved trace.
const MIGRATED: &[&str] =
    &["postrider.event_origin.event_id", "postrider.saga_trace", "postrider.task_key_end"];

/// Origins were items, and are now a column. This gives them their released paths.
const ORIGINS: &str = "union all select 'postrider.event_origin', x''
    union all select 'postrider.event_origin.origin', origin from PREFIX_events where origin is not null";

/// JSON or MessagePack of any type.
#[derive(Deserialize)]
#[serde(untagged)]
enum Node {
    Map(BTreeMap<String, Self>),
    Text(String),
    List(Vec<Self>),
    Other(IgnoredAny),
}

/// The paths of all fields, such as `journal.steps.undo`.
#[derive(Default)]
struct Paths(BTreeSet<String>);

impl Paths {
    fn of(database: &Sqlite, records: &str) -> Self {
        let connection = database.connect();
        let mut records = connection.prepare(records).unwrap();
        let mut paths = Self::default();
        for record in records.query_map([], |row| row.try_into()).unwrap() {
            let (kind, data): (String, Vec<u8>) = record.unwrap();
            // Leases have no contents.
            let data = if data.is_empty() { b"null" } else { &*data };
            let node = serde_json::from_slice(data).or_else(|_| rmp_serde::from_slice(data));
            paths.add(&kind, &node.expect(&kind));
        }
        paths
    }

    fn add(&mut self, path: &str, node: &Node) {
        self.0.insert(path.to_owned());
        match node {
            Node::Map(fields) => {
                for (name, value) in fields {
                    // Both fields are read as the headers of a message.
                    let name = if name == "headers_with_nulls" { "message.headers" } else { name };
                    self.add(&format!("{path}.{name}"), value);
                }
            }
            Node::List(items) => match items.as_slice() {
                // A header, or a variant with its time.
                [Node::Text(name), value @ Node::Map(_)] => {
                    self.add(&format!("{path}.{name}"), value);
                }
                _ => items.iter().for_each(|item| self.add(path, item)),
            },
            Node::Text(text) => {
                if let Ok(body) = serde_json::from_str(text) {
                    self.add(path, &body);
                }
            }
            Node::Other(_) => {}
        }
    }
}

async fn assert_still_written(versions: &[&str], fixture: &str, write: impl AsyncFnOnce(&str)) {
    let records = if fixture == "broker" { BROKER } else { STORE };
    let database = Sqlite::create().await;
    write(&database.url()).await;
    let all = if fixture == "broker" { records.to_owned() } else { format!("{records} {ORIGINS}") };
    let today = Paths::of(&database, &all.replace("PREFIX_", Sqlite::PREFIX));
    let records = &records.replace("PREFIX_", Sqlite::RELEASED_PREFIX);
    for version in versions {
        let released = Paths::of(&Sqlite::load(version, fixture).await, records);
        let missing: Vec<_> = released
            .0
            .difference(&today.0)
            .filter(|it| !IGNORED.iter().chain(MIGRATED).any(|field| it.starts_with(field)))
            .collect();
        assert!(missing.is_empty(), "fields of {version} were renamed or removed: {missing:#?}");
    }
}

#[tokio::test]
async fn every_released_field_is_still_written() {
    assert_still_written(WITH_STORES, "stores", postrider_compat_stores::write).await;
}

#[tokio::test]
async fn every_released_field_of_schedules_tasks_and_limits_is_still_written() {
    assert_still_written(WITH_JOBS, "jobs", postrider_compat_jobs::store::write).await;
    assert_still_written(WITH_CLIENT, "client", postrider_compat_client::store::write).await;
}

#[tokio::test]
async fn every_released_field_of_mail_and_kept_commands_is_still_written() {
    let write = postrider_compat_workflows::store::write;
    assert_still_written(WITH_WORKFLOWS, "workflows", write).await;
}

#[tokio::test]
async fn every_released_field_of_holds_keys_and_projections_is_still_written() {
    assert_still_written(WITH_REPAIRS, "repairs", postrider_compat_repairs::write).await;
}

#[tokio::test]
async fn every_released_field_of_origins_rows_and_lines_is_still_written() {
    assert_still_written(WITH_ENTITIES, "entities", postrider_compat_entities::write).await;
}

#[tokio::test]
async fn every_released_field_of_the_sqlite_broker_is_still_written() {
    assert_still_written(WITH_WORKFLOWS, "broker", postrider_compat_workflows::file::write).await;
}

/// No fixture has this field. It takes a lost task, which workers notice only after many seconds.
#[test]
fn the_hold_of_an_ended_step_is_still_read() {
    let state = r#"{"commands": [{"ended": [0, {"?": 0}]}]}"#;
    // Serde lists the names that it accepts, also for private types.
    let error = serde_json::from_str::<SagaInfo>(state).unwrap_err().to_string();
    assert!(error.contains("`held_until`"), "{error}");
}

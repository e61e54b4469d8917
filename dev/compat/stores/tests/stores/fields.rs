//! The names inside the records of the stores and of the SQLite broker. Both stores keep the same bytes, so SQLite stands for both.
//!
//! Reading alone would miss a renamed field that has a default or an alias.

use std::collections::{BTreeMap, BTreeSet};

use postrider::saga::{JournalEntry, SagaInfo};
use serde::{Deserialize, de::IgnoredAny};

use crate::{
    database::Database,
    releases::{WITH_CLIENT, WITH_JOBS, WITH_REPAIRS, WITH_STORES, WITH_WORKFLOWS},
    sqlite::Sqlite,
};

/// These queries return the kind and the contents of each record.
const STORE: &str = "select kind, data from postrider_items
    union all select 'journal', data from postrider_journal
    union all select 'event', data from postrider_events
    union all select 'outbox', data from postrider_outbox";
const BROKER: &str = "select 'exchange', definition from postrider_broker_exchanges
    union all select 'queue', definition from postrider_broker_queues
    union all select 'binding', arguments from postrider_broker_bindings
    union all select 'message', properties from postrider_broker_contents
    union all select 'session', topology from postrider_broker_sessions where topology is not null";

/// JSON or MessagePack of any type.
#[derive(Deserialize)]
#[serde(untagged)]
enum Node {
    Map(BTreeMap<String, Self>),
    Text(String),
    List(Vec<Self>),
    Other(IgnoredAny),
}

/// The paths of all fields, such as `journal.steps.undo`, and of all texts, such as `saga.status.stuck`.
#[derive(Default)]
struct Paths {
    fields: BTreeSet<String>,
    texts: BTreeSet<String>,
}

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
        self.fields.insert(path.to_owned());
        match node {
            Node::Map(fields) => {
                for (name, value) in fields {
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
                self.texts.insert(format!("{path}.{text}"));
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
    let today = Paths::of(&database, records);
    for version in versions {
        let released = Paths::of(&Sqlite::load(version, fixture).await, records);
        let missing: Vec<_> = released.fields.difference(&today.fields).collect();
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
async fn every_released_field_of_the_sqlite_broker_is_still_written() {
    assert_still_written(WITH_WORKFLOWS, "broker", postrider_compat_workflows::file::write).await;
}

/// Only a saga that uses a feature which the last release lacks may store these paths, so that the release leaves it alone.
/// See `sagas`.
const REFUSED_ON_PURPOSE: &[&str] = &[];

/// The released paths that no fixture has.
const RELEASED_WITHOUT_FIXTURE: &[&str] = &[
    // It takes a lost task, which workers notice only after many seconds.
    "saga.commands.ended.held_until",
];

/// Finds a new field or variant even if no test stores it, and shows that the fixtures contain all released ones.
#[tokio::test]
async fn saga_records_have_only_released_fields_and_variants() {
    let mut released: BTreeSet<_> =
        RELEASED_WITHOUT_FIXTURE.iter().map(|&it| it.to_owned()).collect();
    let mut accepted = BTreeSet::new();
    for (versions, fixture) in
        [(WITH_STORES, "stores"), (WITH_WORKFLOWS, "workflows"), (WITH_REPAIRS, "repairs")]
    {
        let version = versions[0];
        let Paths { fields, texts } = Paths::of(&Sqlite::load(version, fixture).await, STORE);
        released.extend(fields.into_iter().chain(texts));
    }
    let info = |json| serde_json::from_str::<SagaInfo>(json).unwrap_err();
    let entry = |json| serde_json::from_str::<JournalEntry>(json).unwrap_err();
    for (path, error) in [
        ("saga", info(r#"{"?": 0}"#)),
        ("saga.status", info(r#"{"status": "?"}"#)),
        ("saga.commands", info(r#"{"commands": ["?"]}"#)),
        ("saga.commands.ended", info(r#"{"commands": [{"ended": [0, {"?": 0}]}]}"#)),
        ("saga.holds", info(r#"{"holds": {"?": 0}}"#)),
        ("saga.holds.steps.0", info(r#"{"holds": {"steps": {"0": {"?": 0}}}}"#)),
        ("saga.parent", info(r#"{"parent": {"?": 0}}"#)),
        ("saga.replies", info(r#"{"replies": [{"?": 0}]}"#)),
        ("journal", entry(r#"{"?": 0}"#)),
        ("journal.cause", entry(r#"{"cause": "?"}"#)),
        ("journal.cause.replied.Err.class", entry(r#"{"end": {"Err": {"class": "?"}}}"#)),
        ("journal.steps", entry(r#"{"steps": [{"?": 0}]}"#)),
        ("journal.steps.action", entry(r#"{"steps": [{"action": "?"}]}"#)),
        ("journal.steps.action.task", entry(r#"{"steps": [{"action": {"task": {"?": 0}}}]}"#)),
        (
            "journal.steps.action.call.saga",
            entry(r#"{"steps": [{"action": {"call": {"saga": {"?": 0}}}}]}"#),
        ),
        ("journal.steps.undo", entry(r#"{"steps": [{"undo": {"?": 0}}]}"#)),
    ] {
        // Serde lists the names that it accepts, also for private types.
        let error = error.to_string();
        let (_, names) = error.split_once("`?`, expected").expect(&error);
        assert!(names.contains('`'), "{error}");
        for name in names.split('`').skip(1).step_by(2) {
            let path = format!("{path}.{name}");
            assert!(
                released.contains(&path)
                    || released.contains(&format!("finished_{path}"))
                    // Children and tasks share a type.
                    || released.contains(&path.replace(".task.", ".child."))
                    || REFUSED_ON_PURPOSE.contains(&&*path),
                "the release rejects a saga with {path}; store new data beside the saga"
            );
            accepted.insert(path);
        }
    }
    for &path in RELEASED_WITHOUT_FIXTURE {
        assert!(accepted.contains(path), "the released {path} was renamed or removed");
    }
}

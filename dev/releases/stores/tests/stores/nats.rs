//! Today's code continues the work that the releases have left in the streams of NATS.

use std::{collections::BTreeSet, fs, time::Duration};

use futures_util::future::join_all;
use postrider::{
    core::{Address, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology},
    nats::{Export, Import},
};
use postrider_compat_client::nats::{Dump, Line, resume, write};
use postrider_testkit::nats::Server;
use serde_json::{Value, json};

use crate::releases::{WITH_CLIENT, WITH_WORKFLOWS};

/// The fields and headers whose values differ in each run. The first two depend on the release that has created a queue.
const VARYING: &[&str] = &[
    "at_least_once_dead_letters",
    "reject_publish",
    "id",
    "exchange_id",
    "queue_id",
    "owner",
    "by",
    "binding",
    "declaration",
    "first_failed",
    "postrider.id",
    "Message-Id",
    "Correlation-Id",
    "Postrider-Due",
    "Postrider-Time",
    "Nats-Msg-Id",
    "Nats-Schedule",
    "postrider-dead-lettered-at",
    "postrider-delayed-until",
    "postrider-first-failed-at",
    "postrider-postponed-until",
];

struct Format {
    /// The beginning of the names of its fixtures.
    fixture: &'static str,
    /// The end of a URL with which a client creates it.
    parameters: &'static str,
    versions: &'static [&'static str],
}

const FORMATS: [Format; 2] = [
    Format { fixture: "broker", parameters: "", versions: WITH_CLIENT },
    Format { fixture: "limited", parameters: "?max_bytes=2MB", versions: WITH_WORKFLOWS },
];

impl Format {
    fn written_by(&self, version: &str) -> Dump {
        let folder = env!("CARGO_MANIFEST_DIR");
        let path = format!("{folder}/fixtures/{version}/{}-nats.jsonl", self.fixture);
        Dump::parse(&fs::read_to_string(&path).expect(&path))
    }

    async fn written_today(&self) -> Dump {
        let server = Server::start("").await;
        write(&(server.url() + self.parameters)).await
    }
}

async fn loaded(dump: &Dump) -> Server {
    let server = Server::start("").await;
    dump.load(&server.url()).await;
    server
}

/// Replaces the IDs and times in a subject.
fn without_ids(subject: &str) -> String {
    let is_id =
        |word: &str| word.len() >= 16 && word.bytes().all(|it| b"0123456789abcdef-".contains(&it));
    let mut words: Vec<_> =
        subject.split('.').map(|word| if is_id(word) { "*" } else { word }).collect();
    // The due time of a delayed message is part of its ID. Only its target is compared.
    if words[1] == "delayed" {
        words.drain(4..words.len() - 1);
    }
    words.join(".")
}

/// Returns lines such as `postrider.topology.queue.limited: arguments.expires = 172800000`.
fn fields(dump: &Dump) -> BTreeSet<String> {
    let (mut fields, mut stream) = (BTreeSet::new(), &Value::Null);
    for line in &dump.0 {
        let (place, value) = match line {
            Line::Stream(config) => {
                stream = &config["name"];
                // The other settings have the defaults of the server.
                let own = ["subjects", "retention", "republish", "metadata"];
                (stream.to_string(), own.into_iter().map(|it| (it, config[it].clone())).collect())
            }
            Line::Consumer { config, .. } => {
                let name = config["name"].as_str().unwrap().replace('-', ".");
                let filter = &config["filter_subject"];
                (stream.to_string(), json!({ "consumer": without_ids(&name), "filter": filter }))
            }
            // Which consumers and exclusive queues have ended is no part of the format.
            Line::Message { json: Some(record), .. }
                if record["is"] == "deleted" && stream == "postrider_clients" =>
            {
                continue;
            }
            Line::Message { subject, headers, json, .. } => {
                (without_ids(subject), json!({ "headers": headers, "body": json }))
            }
        };
        add(&mut fields, &format!("{place}: "), &value);
    }
    fields
}

fn add(fields: &mut BTreeSet<String>, path: &str, value: &Value) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                let value = if VARYING.contains(&&**name) { &json!("*") } else { value };
                add(fields, &format!("{path}.{name}"), value);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                add(fields, &format!("{path}[{index}]"), item);
            }
        }
        // Headers and the metadata of streams contain JSON.
        Value::String(text) if text.starts_with('{') => {
            add(fields, path, &serde_json::from_str(text).expect(text));
        }
        _ => drop(fields.insert(format!("{path} = {value}"))),
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn delivers_released_messages() {
    let dumps =
        FORMATS.iter().flat_map(|it| it.versions.iter().map(|version| it.written_by(version)));
    join_all(dumps.map(async |dump| {
        let server = loaded(&dump).await;
        resume(&server.url()).await;
    }))
    .await;
}

/// Reading alone would miss a renamed field that has a default or an alias.
#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn every_released_name_and_field_is_still_written() {
    for format in FORMATS {
        let today = fields(&format.written_today().await);
        for version in format.versions {
            let changed = &fields(&format.written_by(version)) - &today;
            assert!(
                changed.is_empty(),
                "fields of {version} were changed or removed: {changed:#?}"
            );
        }
    }
}

/// The catalog has them as exchanges, and each client reads their settings from the names.
#[test]
fn imports_and_exports_keep_their_names() {
    let import = Import::tasks("jobs.>", "resize").with_target("work").with_history();
    let export = Export::events("order.>").with_exchange("events").with_prefix("shop");
    let topology = import.topology().and(export.topology());
    let names: Vec<&str> = topology.exchanges.iter().map(|it| &*it.name).collect();
    let released = [
        r#"postrider.nats.import["jobs.>","work","resize",true]"#,
        r#"postrider.nats.export["order.>","events","shop"]"#,
    ];
    assert_eq!(names, released);
}

/// Such a message is too large for a fixture.
#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn large_headers_are_still_a_prefix_of_the_body() {
    let (server, value) = (Server::start("").await, "x".repeat(62_000));
    let transport = postrider::connect(&server.url()).await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("large"))).await.unwrap();
    let message = Message::new("").with_header("name", value);
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(Envelope::new(Address::queue("large"), message)).await.unwrap();
    transport.close(Duration::from_secs(60)).await.unwrap();

    let fields = fields(&Dump::of(&server.url()).await);
    for field in [r#".headers.Postrider-Prefix = "62013""#, r#".body[0][0] = "name""#] {
        assert!(fields.contains(&format!("postrider.queue.large: {field}")), "{field}");
    }
}

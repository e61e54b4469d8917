//! Searches and edits dead letters on RabbitMQ and PostgreSQL.

use std::{env, fs, process::Command, sync::Arc};

use postrider::{
    Codec, Transport,
    core::{
        Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Queue,
        Topology,
    },
    dead_letters::DeadMessage,
    message::dead_letter_topology,
};
use postrider_testkit::wait::{eventually, eventually_async};
use serde_json::{Value, json};
use tokio_postgres::NoTls;

use crate::{fail, output, postgres::in_new_database, run};

struct World {
    transport: Arc<dyn Transport>,
    queue: String,
    broker: String,
}

fn letter(code: &str, body: &str) -> Message {
    Message::new(Codec::MessagePack.encode_json(body).unwrap())
        .with_content_type("application/msgpack")
        .with_header("postrider-error-code", code.to_owned())
}

impl World {
    async fn start(letters: impl IntoIterator<Item = Message>) -> Self {
        let broker = env::var("POSTRIDER_AMQP_URL").expect("POSTRIDER_AMQP_URL, a running broker");
        Self::start_on(broker, letters).await
    }

    async fn start_on(broker: String, letters: impl IntoIterator<Item = Message>) -> Self {
        let transport = postrider::connect(&broker).await.unwrap();
        let queue = format!("orders_{}", transport.env().new_id());
        let topology = dead_letter_topology(&Default::default(), &queue);
        transport.declare(&topology.queue(Queue::durable(queue.clone()))).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let envelopes = letters.into_iter().map(|message| {
            let message = message.with_header("postrider-origin-queue", queue.clone());
            publisher
                .publish(Envelope::new(Address::queue(format!("dead_letter_{queue}")), message))
        });
        futures_util::future::try_join_all(envelopes).await.unwrap();
        Self { transport, queue, broker }
    }

    fn arguments<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        let start = ["dead-letters", "--broker", &self.broker, arguments[0], &self.queue];
        [&start, &arguments[1..]].concat()
    }

    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        run(&self.arguments(arguments))
    }

    #[track_caller]
    fn fail(&self, arguments: &[&str]) -> String {
        fail(1, &self.arguments(arguments))
    }

    async fn remove(self) {
        let dead = format!("dead_letter_{}", self.queue);
        let queues = [format!("{dead}.postrider.originals"), dead, self.queue].map(Queue::durable);
        let queues = queues.into_iter().fold(Topology::new(), Topology::queue);
        self.transport.remove(&queues).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn finds_and_edits_a_dead_letter_behind_many_others() {
    let others = (0..1_100).map(|n| letter("OLD", "{}").with_message_id(format!("old-{n}-x")));
    let body = r#"{"type":"pay","params":{"cents":-5},"nonce":{"$hex":"ff"}}"#;
    let world = World::start(others.chain([letter("BUG", body).with_message_id("poison")])).await;
    assert!(world.run(&["list", "--code", "BUG"]).contains("\npoison "));
    assert!(world.run(&["list"]).ends_with("These are 1000 of 1101. For all, add: --max 1101\n"));

    let shown = world.run(&["show", "poi"]);
    assert!(shown.contains(r#""cents": -5"#), "{shown}");
    let dead: DeadMessage = serde_json::from_str(&shown).unwrap();
    assert!(dead.original().headers.is_empty(), "{shown}");

    let error = world.fail(&["discard", "poison", "old-"]);
    assert!(error.contains("'old-' is ambiguous") && error.contains("old-0-x"), "{error}");
    assert!(world.fail(&["redrive", "poi", "--body", "{cents: 5}"]).contains("not valid JSON"));
    assert_eq!(
        world.run(&["redrive", "poison", "--body", r#"{"cents": 5}"#, "--yes"]),
        "1 redriven\n"
    );
    let mut tasks =
        world.transport.consumer(&world.queue, ConsumerOptions::default()).await.unwrap();
    let task = tasks.recv().await.unwrap().unwrap();
    assert_eq!(task.message().body, letter("", &body.replace("-5", "5")).body);
    assert_eq!(world.run(&["discard", "--all", "--yes"]), "1100 discarded\n");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn on_postgres_reads_change_no_row_and_repairs_only_their_own() {
    in_new_database(async |url| {
        let letters = (0..100).map(|n| letter("BUG", INVOICE).with_message_id(format!("id-{n}")));
        let world = World::start_on(url.to_owned(), letters).await;
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        // An update changes `xmin` and `ctid`, and a lock changes `xmax`.
        let sql = "select concat_ws(' ', m.properties, m.xmin, m.xmax, m.ctid) from postrider_broker.messages m
            join postrider_broker.queues q on q.id = m.queue where q.name = $1 order by m.id";
        let queue = format!("dead_letter_{}", world.queue);
        let rows = async || -> Vec<String> {
            client.query(sql, &[&queue]).await.unwrap().iter().map(|row| row.get(0)).collect()
        };
        let mut expected = rows().await;
        assert_eq!(expected.len(), 100);

        let list = world.run(&["list", "--max", "10"]);
        assert!(list.ends_with("These are 10 of at most 100. For all, add: --max 100\n"), "{list}");
        assert!(world.run(&["show", "id-50"]).contains("id-50"));
        assert!(world.run(&["groups"]).contains(" 100 "));
        assert_eq!(rows().await, expected);

        let repairs: [&[&str]; 3] = [
            &["redrive", "id-50"],
            &["discard", "id-7", "--yes"],
            &["redrive", "id-80", "--merge", r#"{"cents": 5}"#, "--yes"],
        ];
        for repair in repairs {
            world.run(repair);
            expected.retain(|row| !row.contains(&format!("\"{}\"", repair[1])));
            assert_eq!(rows().await, expected, "{repair:?}");
        }
        let ready = async |queue| world.transport.queue_info(queue).await.unwrap().unwrap().ready;
        assert_eq!((ready(&queue).await, ready(&world.queue).await), (97, 2));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn selects_dead_letters_without_an_id() {
    let foreign = |number: i64| {
        let error = format!("order {number} is \u{9b}empty\u{202e}");
        letter("BUG", "{}")
            .with_header("order", number)
            .with_header("postrider-error-message", error)
    };
    let world = World::start([foreign(1), foreign(2), foreign(3), letter("OLD", "{}")]).await;
    let list = world.run(&["list", "--header", "order=2"]);
    assert!(list.lines().count() == 2 && list.ends_with("order 2 is  empty   {}\n"), "{list}");
    let id = &list.lines().nth(1).unwrap()[..12];
    assert!(world.run(&["show", id]).contains(r"order 2 is \u009bempty\u202e"));
    let whole = &list.lines().nth(1).unwrap()[..32];
    let changes: [&[&str]; 3] =
        [&["discard", id], &["redrive", id], &["redrive", id, "--body", "1"]];
    for change in changes {
        assert!(world.fail(change).ends_with(&format!("Did you mean '{whole}'?\n")), "{change:?}");
    }
    assert_eq!(world.run(&["discard", whole, "--yes"]), "1 discarded\n");

    let groups: Value = serde_json::from_str(&world.run(&["groups", "--json"])).unwrap();
    assert_eq!((&groups[0]["count"], &groups[1]["reason"]), (&json!(2), &json!("OLD")));
    let group = groups[0]["group"].as_str().unwrap();
    assert_eq!(world.run(&["redrive", "--all", "--group", group]), "2 redriven\n");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn fails_while_another_reader_holds_dead_letters() {
    let world = World::start([letter("BUG", "{}")]).await;
    let queue = format!("dead_letter_{}", world.queue);
    let mut reader = world.transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
    let held = reader.recv().await.unwrap().unwrap();
    let output = output(&world.arguments(&["list"]));
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cut short"), "{output:?}");
    // A consumer would subscribe again during the deletion, for which RabbitMQ closes the connection.
    drop((reader, held));
    world.remove().await;
}

const INVOICE: &str =
    r#"{"type":"invoice","params":{"cents":-5,"to":{"id":18446744073709551615}}}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn an_edit_names_dropped_fields_and_keeps_the_original() {
    let world = World::start([letter("BUG", INVOICE).with_message_id("a")]).await;
    let mut tasks =
        world.transport.consumer(&world.queue, ConsumerOptions::default()).await.unwrap();
    let mut handle = async |body: &str| {
        let task = tasks.recv().await.unwrap().unwrap();
        assert_eq!(task.message().body, letter("", body).body);
        task.ack();
    };
    let edit = output(&world.arguments(&["redrive", "a", "--body", r#"{"cents": 5}"#, "--yes"]));
    assert!(edit.status.success() && edit.stdout == b"1 redriven\n", "{edit:?}");
    assert!(String::from_utf8_lossy(&edit.stderr).contains("drops params.to."), "{edit:?}");
    handle(r#"{"type":"invoice","params":{"cents":5}}"#).await;

    assert_eq!(world.run(&["redrive", "--all"]), "0 redriven\n");
    fail(2, &world.arguments(&["redrive", "--originals", "--all"]));
    world.run(&["redrive", "--originals", "a", "--merge", r#"{"cents": 5}"#, "--yes"]);
    handle(&INVOICE.replace("-5", "5")).await;
    world.run(&["redrive", "--originals", "a"]);
    handle(INVOICE).await;
    assert_eq!(world.run(&["discard", "--originals", "a", "--yes"]), "1 discarded\n");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn saves_an_original_that_the_broker_cannot_keep() {
    let mut world = World::start([letter("BUG", INVOICE).with_message_id("a")]).await;
    world.broker += if world.broker.contains('?') { "&" } else { "?" };
    world.broker += "topology=provisioned";
    let folder = tempfile::tempdir().unwrap();
    let mut tool = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tool.current_dir(&folder).args(world.arguments(&["redrive", "a", "--body", "5", "--yes"]));
    let edit = tool.output().unwrap();
    assert!(edit.status.success() && edit.stdout == b"1 redriven\n", "{edit:?}");
    let file = fs::read_dir(&folder).unwrap().next().expect("a file").unwrap().path();
    let saved: DeadMessage = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    assert_eq!(saved.message().body, letter("", INVOICE).body);
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn requeues_and_drops_only_the_messages_without_a_handler() {
    let world = World::start([letter("BAD", "1")]).await;
    let name = format!("{}.postrider.unhandled", world.queue);
    let topology = Topology::new().queue(Queue::durable(name.clone()));
    world.transport.declare(&topology).await.unwrap();
    let publisher = world.transport.publisher(PublisherOptions::default()).await.unwrap();
    let command = |arguments: &[&str]| {
        output(&[&["unhandled", "--broker", &world.broker], arguments].concat())
    };
    let print = |arguments: &[&str]| String::from_utf8(command(arguments).stdout).unwrap();
    for (arguments, result) in [
        (&["requeue", &world.queue][..], "1 requeued\n"),
        (&["drop", &world.queue, "--all", "--yes"], "1 dropped\n"),
    ] {
        let envelope = Envelope::new(Address::queue(name.clone()), Message::new("2"));
        publisher.publish(envelope).await.unwrap();
        assert!(!command(&["drop", &world.queue]).status.success());
        eventually(|| print(&["count", &world.queue]), |it| it == "1 waiting\n").await;
        assert_eq!(print(arguments), result);
    }
    // `drop` has searched the queue, and the broker takes a moment to return the message.
    for queue in [world.queue.clone(), format!("dead_letter_{}", world.queue)] {
        let ready = async || world.transport.queue_info(&queue).await.unwrap().unwrap().ready;
        eventually_async(ready, |it| *it == 1).await;
    }
    let instance =
        world.transport.consumer(&world.queue, ConsumerOptions::default()).await.unwrap();
    let doubtful = command(&["drop", &world.queue, "--all", "--yes"]);
    assert_eq!((doubtful.status.code(), &*doubtful.stdout), (Some(1), &b"0 dropped\n"[..]));
    assert!(String::from_utf8(doubtful.stderr).unwrap().contains("stop the instances"));
    drop(instance);
    assert!(!command(&["count", "no such queue"]).status.success());
    world.transport.remove(&topology).await.unwrap();
    world.remove().await;
}

use std::{sync::Arc, time::Duration};

use postrider::{
    Changes, Error, ErrorKind, OutboxRelay, Store, Transport,
    core::{Address, Env, Envelope, Message},
    outbox::UnpublishedMessage,
    sqlite::rusqlite::Connection,
};
use postrider_testkit::mock::{MockPublisher, MockTransport};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::{fail, run};

/// A store with three messages that could not be published. The first one is damaged.
struct World {
    store: Arc<dyn Store>,
    url: String,
    _folder: TempDir,
}

impl World {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.db");
        let url = format!("sqlite:{}", path.display());
        let store = postrider::store(&url).await.unwrap();
        let damaged = "insert into postrider_store_outbox (key, data) values ('order 6', x'00')";
        Connection::open(&path).unwrap().execute(damaged, []).unwrap();
        for order in ["7", "8"] {
            let changes = Changes::new().publish(format!("order {order}"), reminder(order));
            store.commit(changes).await.unwrap();
        }
        let transport = refusing_transport();
        let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
        let set_aside = async {
            while UnpublishedMessage::list(&*store, 0, 9).await.unwrap().len() < 3 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(30), set_aside).await.expect("three unpublished messages");
        relay.stop(Duration::from_secs(5)).await;
        Self { store, url, _folder: folder }
    }

    fn arguments<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [&["messages", "--store", &self.url], arguments].concat()
    }

    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        run(&self.arguments(arguments))
    }

    #[track_caller]
    fn fail(&self, arguments: &[&str]) -> String {
        fail(1, &self.arguments(arguments))
    }
}

fn reminder(order: &'static str) -> Envelope {
    Envelope::new(Address::queue("reminders"), Message::new(order))
}

pub(crate) fn refusing_transport() -> Arc<dyn Transport> {
    let (mut transport, mut publisher) = (MockTransport::new(), MockPublisher::new());
    let refuse = |_| Err(Error::new(ErrorKind::Invalid, "publish", "the body is too large"));
    publisher.expect_send().returning(refuse);
    let publisher = Arc::new(publisher);
    transport.expect_env().return_const(Env::system());
    transport.expect_publisher().returning(move |_| Ok(publisher.clone()));
    Arc::new(transport)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_unpublished_messages() {
    let world = World::start().await;
    let list = world.run(&["list"]);
    let lines: Vec<_> = list.lines().collect();
    assert_eq!(lines.len(), 4, "{list}");
    assert_eq!(lines[0], "ID  KEY      DESTINATION        REASON");
    assert!(
        lines[1].starts_with("1   order 6                     decode: the stored data"),
        "{list}"
    );
    assert!(lines[2].starts_with("2   order 7  queue 'reminders'  publish: the body"), "{list}");

    let page = world.run(&["list", "--after", "1", "--max", "1"]);
    assert!(page.contains("\n2   order 7"), "{page}");
    assert!(page.ends_with("\nFor more, add: --after 2\n"), "{page}");

    let list: Value = serde_json::from_str(&world.run(&["list", "--json"])).unwrap();
    assert_eq!(list[0]["message"], Value::Null);
    assert_eq!(list[1]["destination"], "queue 'reminders'");
    assert_eq!(list[1]["message"], json!({"body": {"text": "7"}, "durable": true, "headers": []}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returns_unpublished_messages_to_the_outbox_or_discards_them() {
    let world = World::start().await;
    assert_eq!(world.run(&["publish", "2"]), "1 returned to the outbox\n");
    let error = world.fail(&["publish", "--all"]);
    let expected =
        "error: 1 of 2 returned to the outbox; message 1: decode: the stored data is damaged";
    assert!(error.starts_with(expected), "{error}");
    let outbox = world.store.messages(0, 9).await.unwrap();
    let outbox = outbox.iter().map(|message| (&*message.key, message.envelope().unwrap()));
    assert!(outbox.eq([("order 7", reminder("7")), ("order 8", reminder("8"))]));

    assert_eq!(world.run(&["discard", "1", "--yes"]), "1 discarded\n");
    let error = world.fail(&["discard", "1", "--yes"]);
    assert!(
        error.starts_with("error: 0 of 1 discarded; message 1: find: no unpublished"),
        "{error}"
    );
    assert_eq!(world.run(&["discard", "--all"]), "0 discarded\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_the_waiting_messages_after_the_unpublished_ones() {
    let world = World::start().await;
    let before = world.run(&["list", "--json"]);
    // {"a": 1} in MessagePack.
    let message = Message::new(vec![0x81, 0xa1, b'a', 1]).with_content_type("application/msgpack");
    let waiting = Changes::new().publish("order 9", Envelope::new(Address::queue("mail"), message));
    world.store.commit(waiting).await.unwrap();

    let list = world.run(&["list"]);
    assert!(list.contains("\n\n1 waiting in the outbox; no relay is running\n"), "{list}");
    assert!(list.ends_with("\n4   order 9  queue 'mail'\n"), "{list}");
    assert_eq!(world.run(&["list", "--json"]), before);
    let json = |arguments: &[&str]| serde_json::from_str::<Value>(&world.run(arguments)).unwrap();
    assert_eq!(json(&["list", "--waiting", "--json"]), json!([json(&["show", "4"])]));
    assert_eq!(json(&["show", "4"])["body"], json!({"a": 1}));
    assert_eq!(json(&["show", "2"])["destination"], "queue 'reminders'");
    assert!(world.fail(&["show", "5"]).contains("no message has this ID"));
}

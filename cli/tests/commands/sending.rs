//! The commands `call`, `publish`, `submit`, `tail` and `completions`.

use std::{
    collections::BTreeMap,
    env,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use postrider::{
    Context, Defaults, Event, EventBus, HandlerError, Naming, RpcServer, Subscription, Task,
    Transport, Worker,
    core::{Exchange, Queue, Topology},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};

use crate::{fail, run};

/// MessagePack would need other forms for both fields than JSON has.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    total: u128,
    lines: BTreeMap<u8, String>,
}

const ORDER: &str = r#"{"total": 18446744073709551616, "lines": {"1": "cd"}}"#;

impl Event for Order {
    const TYPE: &'static str = "order.created";
}

impl Task for Order {
    const TYPE: &'static str = "ship";
}

struct World {
    transport: Arc<dyn Transport>,
    broker: String,
    prefix: String,
}

impl World {
    async fn start() -> Self {
        let broker = env::var("POSTRIDER_AMQP_URL").expect("POSTRIDER_AMQP_URL, a running broker");
        let transport = postrider::connect(&broker).await.unwrap();
        let prefix = format!("{}.", transport.env().new_id());
        let transport = Defaults::new().naming(Naming::default().prefixed(&prefix)).on(&transport);
        Self { transport, broker, prefix }
    }

    fn with<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [arguments, &["--broker", &self.broker, "--prefix", &self.prefix]].concat()
    }

    async fn remove(&self, queues: &[&str], exchanges: &[&str]) {
        let mut topology = Topology::new();
        for name in queues.iter().map(|name| format!("{}{name}", self.prefix)) {
            topology = topology
                .queue(Queue::durable(format!("dead_letter_{name}")))
                .queue(Queue::durable(name));
        }
        for name in exchanges.iter().chain(&["dead_letter_exchange"]) {
            topology = topology.exchange(Exchange::direct(format!("{}{name}", self.prefix)));
        }
        self.transport.remove(&topology).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn calls_methods_commands_and_queries() {
    let world = World::start().await;
    let error = fail(1, &world.with(&["call", "shop", "echo"]));
    assert!(error.contains("has no queue") && error.contains("--prefix"), "{error}");
    let echo =
        |server: RpcServer| server.method_named("echo", |order: Order, _| async { Ok(order) });
    let commands = RpcServer::commands("shop")
        .method_named("pay", |(): (), context: Context| async move {
            Ok(context.command()?.aggregate_id)
        })
        .method_named("rest", |(): (), _| async { Ok(()) })
        .method_named("fail", |(): (), _| async {
            Err::<(), _>(HandlerError::invalid("no \x1b[2J"))
        });
    let _commands = commands.start(&world.transport).await.unwrap();
    assert!(fail(1, &world.with(&["call", "shop", "pay"])).contains("add --command"));
    assert_eq!(
        run(&world.with(&["call", "shop", "pay", "--command", "--aggregate", "7"])),
        "\"7\"\n"
    );
    assert_eq!(run(&world.with(&["call", "shop", "rest", "--command"])), "null\n");
    let error = fail(1, &world.with(&["call", "shop", "fail", "--command"]));
    assert!(error.ends_with("no  [2J\n"), "{error}");

    let _calls = echo(RpcServer::new("shop")).start(&world.transport).await.unwrap();
    let _queries = echo(RpcServer::queries("shop")).start(&world.transport).await.unwrap();
    let reply =
        "{\n  \"total\": 18446744073709551616,\n  \"lines\": {\n    \"1\": \"cd\"\n  }\n}\n";
    assert_eq!(run(&world.with(&["call", "shop", "echo", ORDER])), reply);
    assert_eq!(run(&world.with(&["call", "shop", "echo", ORDER, "--query"])), reply);
    for (queue, fitting) in [
        ("rpc_shop", "call shop METHOD"),
        ("command_pay", "SERVICE pay JSON --command"),
        ("queries_shop", "--query"),
    ] {
        let error = fail(1, &world.with(&["submit", queue]));
        assert!(error.contains("not for tasks") && error.contains(fitting), "{error}");
    }
    let queues = ["rpc_shop", "command_pay", "command_rest", "command_fail", "queries_shop"];
    world.remove(&queues, &[&queues[..], &["command_bus", "query_bus"]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn typed_handlers_and_tail_receive_events_and_tasks() {
    let world = World::start().await;
    assert!(fail(1, &world.with(&["submit", "ship", ORDER])).contains("there is no queue"));
    assert!(fail(1, &world.with(&["publish", "order.created"])).contains("there is no exchange"));
    let (sender, mut handled) = mpsc::unbounded_channel();
    let handler = move |order: Order, context: Context| {
        sender.send((context.message_id().unwrap().to_owned() + "\n", order.total)).unwrap();
        async { Ok(()) }
    };
    let worker = Worker::new("ship").on(handler.clone()).start(&world.transport).await.unwrap();
    let bus = EventBus::new(&world.transport).await.unwrap();
    let subscriber = bus
        .subscribe(Subscription::durable("shop", "orders").unordered().on(handler))
        .await
        .unwrap();

    let mut tail = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tail.args(world.with(&["tail", "order.*", "--max", "1"]));
    let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut notes, mut first) = (BufReader::new(tail.stderr.take().unwrap()), String::new());
    notes.read_line(&mut first).unwrap();
    assert_eq!(first, "waiting for events: order.*\n");
    run(&world.with(&["publish", "user.created"]));
    for command in
        [&["submit", "ship", ORDER][..], &["publish", "order.created", ORDER, "--aggregate", "7"]]
    {
        let id = run(&world.with(command));
        let received = timeout(Duration::from_secs(30), handled.recv()).await.unwrap();
        assert_eq!(received, Some((id, 1 << 64)));
    }
    let line: Value = serde_json::from_slice(&tail.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!((&line["type"], &line["key"]), (&json!("order.created"), &json!("7")));
    assert_eq!(line["body"]["data"]["lines"], json!({"1": "cd"}));
    // RabbitMQ can close the connection of a consumer whose queue is deleted.
    tokio::join!(worker.stop(Duration::from_secs(5)), subscriber.stop(Duration::from_secs(5)));
    world.remove(&["ship", "shop.orders"], &["event_bus", "ship.control"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_submitted_task_can_be_stored() {
    let (world, folder) = (World::start().await, tempfile::tempdir().unwrap());
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let worker = Worker::new("ship").store(&postrider::store(&url).await.unwrap());
    let worker = worker.on(|_: Order, _| async { Ok(()) }).start(&world.transport).await.unwrap();
    let id = run(&world.with(&["submit", "ship", ORDER, "--stored", "--store", &url]));
    let result = ["tasks", "result", id.trim(), "--wait", "--timeout", "60", "--store", &url];
    assert_eq!(run(&result), "null\n");
    worker.stop(Duration::from_secs(30)).await;
    world.remove(&["ship", "ship.postrider.status"], &["ship.control"]).await;
}

#[test]
fn invalid_input_is_refused_before_connecting() {
    assert!(fail(1, &["submit", "ship", "{total: 1}"]).contains("not valid JSON"));
    assert!(fail(1, &["publish", "a", "@missing.json"]).contains("cannot read missing.json"));
    assert!(fail(1, &["call", "shop", "echo", "-"]).contains("not valid JSON: EOF"));
    assert!(fail(1, &["publish", "order.*"]).contains("postrider tail"));
    let deep = "[".repeat(128) + &"]".repeat(128);
    for command in ["submit a", "publish a", "call a b", "dead-letters redrive a 1 --merge"] {
        for (input, cause) in
            [(&*deep, "128 or more levels"), ("@/dev/zero", "larger than 16777216 bytes")]
        {
            let error = fail(1, &command.split(' ').chain([input]).collect::<Vec<_>>());
            assert!(error.contains(cause), "{command}: {error}");
        }
    }
    fail(2, &["call", "shop", "echo", "--command", "--query"]);
    fail(2, &["dead-letters", "redrive", "ship", "--all", "--body", "1"]);
    fail(2, &["dead-letters", "list", "ship", "--header", "tenant"]);
}

#[test]
fn prints_completions() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(run(&["completions", shell]).contains("dead-letters"), "{shell}");
    }
    fail(2, &["completions", "cmd"]);
}

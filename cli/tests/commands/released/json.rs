//! The JSON of the tool and of the admin endpoint. A key is only found if the shop causes it to be printed.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    sync::Arc,
};

use postrider::{
    Changes, DeadLetters, EventBus, Postrider, Transport,
    core::{Address, Envelope, Message, Queue, Topology},
    dead_letters::DeadMessage,
    store::Tenant,
};
use serde_json::{Value, json};

use super::{
    errands,
    keys::Keys,
    lists::assert_kept,
    shop::{Paid, Shop, full_message, until},
};
use crate::{
    backlog::{Exporter, file},
    entities::{Book, book, project},
    output,
    postgres::in_new_database,
    run,
};

/// Runs a command such as `sagas show --json`, and adds its keys under that name.
#[track_caller]
fn add(keys: &mut Keys, command: &str, arguments: &[&str]) -> Value {
    keys.add(command, &run(&[&command.split(' ').collect::<Vec<_>>(), arguments].concat()))
}

fn add_admin_routes(keys: &mut Keys, address: &str) {
    assert_kept("admin_route", "admin_routes.txt", |route| {
        let path = route.strip_prefix("GET ").unwrap();
        let request = ureq::get(format!("http://{address}{path}"));
        let mut response = request.config().http_status_as_error(false).build().call().unwrap();
        if ![200, 503].contains(&response.status().as_u16()) {
            return false;
        }
        let text = response.body_mut().read_to_string().unwrap();
        match path {
            "/asyncapi" => add_outline(keys, route, &text),
            _ if text.starts_with('{') => drop(keys.add(route, &text)),
            _ => {}
        }
        true
    });
}

/// Adds the keys of an event with its origin, and of a row.
async fn add_entity(keys: &mut Keys) {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let bank = post.service("bank").decide(book).start().await.unwrap();
    post.with_metadata(&json!("teller")).unwrap().send("7", &Book(500)).await.unwrap();
    bank.stop().await;
    project::<1>(&post).await;
    add(keys, "entities show --json", &["account", "7", "--store", &url]);
    add(keys, "projections rows --json", &["statements", "--store", &url]);
}

/// The specification of AsyncAPI defines the rest, and other tests validate it.
fn add_outline(keys: &mut Keys, source: &str, document: &str) {
    let mut document: Value = serde_json::from_str(document).unwrap();
    document.as_object_mut().unwrap().values_mut().for_each(|value| *value = Value::Null);
    keys.add(source, &document.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_and_the_admin_endpoint_have_every_released_route_and_key() {
    let transport = crate::test_broker("memory://");
    let Shop { service, store, store_url, tasks, folder: _folder } = Shop::start(&transport).await;
    let (mut keys, address) = (Keys::default(), service.admin_address().unwrap().to_string());
    add_admin_routes(&mut keys, &address);
    add_outline(&mut keys, "asyncapi", &run(&["asyncapi", &address]));
    add(&mut keys, "topology export", &[&address]);
    add(&mut keys, "topology export --nats", &["nats://localhost?max_bytes=2MB", &address]);

    let mut add = |command: &str, arguments: &[&str]| {
        add(&mut keys, command, &[arguments, &["--store", &store_url]].concat())
    };
    for list in ["messages", "parked", "projections", "sagas", "schedules", "tasks", "tenants"] {
        add(&format!("{list} list --json"), &[]);
    }
    // Its record then appears in `sagas show`.
    run(&["sagas", "restart", "declined", "--store", &store_url]);
    add("changes --json", &[]);
    add("keys status --json", &[]);
    for subject in ["ann", "bob"] {
        add("keys status --json --subject", &[subject]);
    }
    for saga in ["declined", "failing", errands::ID] {
        add("sagas show --json", &[saga]);
        add("sagas export", &[saga]);
    }
    for task in &tasks {
        add("tasks status --json", &[task]);
    }
    add("parked list print --json", &[]);
    add("tasks run-now --json", &[&tasks[3]]);
    add("tasks replace --json", &[&tasks[3], "--payload", r#""other""#, "--yes"]);
    add("tasks reschedule --json", &[&tasks[3], "--at", "2h"]);
    add("tasks cancel --json", &[&tasks[3], "--yes"]);
    add("tasks status --json", &[&tasks[3]]);
    for change in ["pause", "resume", "run"] {
        add(&format!("schedules {change} --json"), &["reports"]);
    }

    // Without a relay, messages stay in the outbox.
    service.stop().await;
    // The manual run may still be there.
    let after = store.messages(0, 100).await.unwrap().last().map_or(0, |it| it.id).to_string();
    let waiting = |message| Envelope::new(Address::queue("invoices"), message);
    let changes = Changes::new().publish("8", waiting(full_message(&transport)));
    store.commit(changes.publish("9", waiting(Message::new(vec![255])))).await.unwrap();
    for message in add("messages list --waiting --json", &["--after", &after]).as_array().unwrap() {
        add("messages show", &[&message["id"].to_string()]);
    }
    add_entity(&mut keys).await;
    keys.assert_include("json_keys.txt");
}

#[tokio::test]
async fn the_backlog_has_every_released_route() {
    let (_folder, url) = file();
    let transport = postrider::connect(&url).await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("print"))).await.unwrap();
    let exporter = Exporter::start(&[
        "backlog",
        "print",
        "--broker",
        &url,
        "--no-store",
        "--bind",
        "127.0.0.1:0",
    ]);
    assert_kept("backlog_route", "backlog_routes.txt", |route| {
        // It is unavailable until its first count.
        [200, 503].contains(&exporter.get(route.strip_prefix("GET ").unwrap()).0)
    });
}

async fn tail(transport: &Arc<dyn Transport>, broker: &str) -> String {
    let bus = EventBus::new(transport).await.unwrap();
    let mut tail = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tail.args(["tail", "order.paid", "--max", "1", "--broker", broker]);
    let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(tail.stderr.take().unwrap());
    // It says when it is ready.
    notes.read_line(&mut String::new()).unwrap();
    bus.publish(&Paid).await.unwrap();
    String::from_utf8(tail.wait_with_output().unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn commands_with_a_broker_print_every_released_key() {
    in_new_database(async |broker| {
        let transport = postrider::connect(broker).await.unwrap();
        let shop = Shop::start(&transport).await;
        let letters = DeadLetters::of(&transport, "print");
        for message in [full_message(&transport), Message::new(vec![255])] {
            let envelope = Envelope::new(Address::queue("print"), message);
            letters.import(&DeadMessage::new(Arc::new(envelope))).await.unwrap();
        }
        until("all dead letters have arrived", async || letters.count().await.unwrap() == 3).await;

        let stranded = Envelope::new(Address::queue("invoices"), Message::new("7"));
        let stranded = Changes::new().publish("7", stranded).for_tenant(&Tenant::named("retired"));
        shop.store.commit(stranded).await.unwrap();

        let mut keys = Keys::default();
        keys.add("tail", &tail(&transport, broker).await);
        let mut add = |command: &str, arguments: &[&str]| {
            add(&mut keys, command, &[arguments, &["--broker", broker]].concat())
        };
        add("dead-letters list --json", &["print"]);
        add("dead-letters groups --json", &["print"]);
        add("dead-letters show --json", &["print", "full"]);
        add("status --json", &["--store", &shop.store_url, "--wait", "60000"]);
        add("backlog --json", &["print", "--store", &shop.store_url]);
        add("backlog --json --due", &["print", "--store", &shop.store_url]);
        add("backlog --json --projection", &["sales", "print", "--store", &shop.store_url]);
        add("unhandled count --json", &["print"]);
        add("unhandled requeue --json", &["print"]);
        add("unhandled drop --json", &["print", "--all", "--yes"]);
        add("running --json", &["--wait", "60000"]);
        add(
            "schedules set --json",
            &["daily", "print", "--every=86400", "--store", &shop.store_url],
        );
        for change in ["pause --json", "resume --json"] {
            add(change, &["shop", "scheduler", "--wait", "60000"]);
        }
        for (command, arguments) in [
            ("schedules remove --json", &["daily", "--yes"][..]),
            ("parked drop --json", &["print", "--all", "--yes"]),
        ] {
            self::add(&mut keys, command, &[arguments, &["--store", &shop.store_url]].concat());
        }
        run(&["restore", "declare", "store", "--store", &shop.store_url]);
        for command in ["check", "repair"] {
            // It fails, because the workers have yet to confirm the unfinished tasks.
            let urls = ["--broker", broker, "--store", &shop.store_url];
            let printed = output(&[&["restore", command, "--json"], &urls[..]].concat()).stdout;
            keys.add(&format!("restore {command} --json"), &String::from_utf8(printed).unwrap());
        }
        keys.assert_include("json_keys_with_broker.txt");
        shop.service.stop().await;
    })
    .await;
}

use std::{process::Command, time::Duration};

use postrider::{
    Changes, Defaults, HandlerError, Naming, OutboxRelay, Postrider, Saga, SubmitOptions, Tasks,
    core::{Address, ConsumerOptions, Env, Envelope, Message, Queue, Topology},
    store::Tenant,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use crate::{fail, postgres::in_new_database, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_reassigns_the_messages_of_an_absent_tenant() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let store = postrider::store(&url).await.unwrap();
    let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
    let changes = Changes::new().publish("7", invoice.clone()).for_tenant(&Tenant::named("old:a."));
    store.commit(changes.publish("8", invoice)).await.unwrap();
    let command = |arguments: &[&'static str]| [&["tenants", "--store", &url], arguments].concat();
    let expected = "\
TENANT  STATE   MESSAGES  SAGAS  LAST SEEN
(none)          1         0
old:a.  absent  1         0
";
    assert_eq!(run(&command(&["list"])), expected);
    let moved = run(&command(&["reassign", "(none)", "old:a.", "--yes"]));
    assert_eq!(
        moved,
        "1 sagas and messages reassigned\nThey wait until a program of 'old:a.' runs.\n"
    );
    assert!(run(&command(&["reassign", "odl", "/", "--yes"])).contains("Check the name"));

    let transport = crate::test_broker("memory://");
    transport.declare(&Topology::new().queue(Queue::durable("invoices"))).await.unwrap();
    let mut invoices = transport.consumer("invoices", ConsumerOptions::default()).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    assert!(
        run(&command(&["reassign", "old:a.", "/", "--yes"])).starts_with("2 sagas and messages")
    );
    for _ in 0..2 {
        timeout(Duration::from_secs(30), invoices.recv()).await.unwrap().unwrap().unwrap().ack();
    }
    let listed: Value = serde_json::from_str(&run(&command(&["list", "--json"]))).unwrap();
    assert_eq!((&listed[0]["tenant"], &listed[0]["is_running"]), (&"/".into(), &true.into()));
    assert!(fail(1, &command(&["reassign", "/", "new"])).contains("--force"));
    assert!(
        fail(1, &command(&["reassign", "new", "(none)", "--yes"])).contains("must have a name")
    );
}

#[derive(Serialize, Deserialize, postrider::prelude::Saga)]
#[saga("approve", output = u32)]
struct Approve;

async fn approve(saga: Saga, _: Approve) -> Result<u32, HandlerError> {
    saga.signal("approval").await
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Remind;

impl postrider::Task for Remind {
    const TYPE: &'static str = "remind";
}

async fn client(broker: &str, prefix: &str, store: &str) -> Postrider {
    let defaults = Defaults::new().naming(Naming::default().prefixed(prefix)).tenant("/");
    let broker = defaults.on(&postrider::connect(broker).await.unwrap());
    Postrider::new(&broker).with_store(&postrider::store(store).await.unwrap())
}

/// Leaves a saga and a task with this ID waiting.
async fn leave_work(url: &str, prefix: &str, id: &str) -> Postrider {
    let post = client(url, prefix, url).await;
    let service = post.service("shop").saga_fn(approve).start().await.unwrap();
    post.saga(id).start(&Approve).await.unwrap();
    post.submit_with(&Remind, SubmitOptions::default().stored().with_id(id.to_owned()))
        .await
        .unwrap();
    service.stop().await;
    post
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_changes_only_the_work_of_its_own_tenant() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let change = |line: &str, prefix: &str, broker: Option<&str>| {
        let mut command = crate::tool_without_settings();
        command
            .args(line.split(' '))
            .args(["--yes", "--store", &url])
            .env("POSTRIDER_PREFIX", prefix);
        let output = command.envs(broker.map(|it| ("POSTRIDER_BROKER", it))).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let post = leave_work(&url, "", "production").await;
    let other = format!("sqlite:{}", folder.path().join("staging.db").display());
    drop(postrider::connect(&other).await.unwrap());
    let of_tenants = [
        "sagas cancel --all",
        "tasks cancel --all",
        "messages discard --all",
        "parked drop remind --all",
        "schedules remove daily",
    ];
    for line in of_tenants.into_iter().chain(["keys erase ann", "projections rebuild sales"]) {
        for (prefix, broker) in [("staging.", None), ("", Some(&*other))] {
            let (is_done, error) = change(line, prefix, broker);
            assert!(!is_done && error.contains("the store belongs to '/'"), "{line}: {error}");
        }
    }

    let (is_done, error) = change("tasks run-now production --tenant /", "", Some(&other));
    assert!(!is_done && error.contains("the store belongs to '/'"), "{error}");

    run(&["tenants", "add", "/:staging.", "--store", &url]);
    leave_work(&url, "staging.", "staging").await;
    for line in of_tenants {
        let (is_done, error) = change(line, "", None);
        assert!(!is_done && error.contains("--all-tenants"), "{line}: {error}");
    }
    for line in &of_tenants[..2] {
        assert!(change(line, "staging.", None).0, "{line}");
    }
    for (id, is_cancelled) in [("production", false), ("staging", true)] {
        let saga = post.saga_client().unwrap().status(id).await.unwrap().unwrap();
        assert_eq!(!saga.waiting_commands().is_empty(), is_cancelled, "{id}");
        let task =
            Tasks::new(post.store().unwrap()).get(&id.to_owned().into()).await.unwrap().unwrap();
        assert_eq!(task.status.is_finished(), is_cancelled, "{id}");
    }
    assert!(change("tasks cancel --all --all-tenants", "", None).0);
    let task = Tasks::new(post.store().unwrap()).get(&"production".into()).await.unwrap();
    assert!(task.unwrap().status.is_finished());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_records_the_broker() {
    let folder = tempfile::tempdir().unwrap();
    let [store, own, other] =
        ["store", "own", "other"].map(|it| format!("sqlite:{}", folder.path().join(it).display()));
    run(&["migrate", "--store", &store]);
    run(&["tenants", "add", "/", "--store", &store]);
    run(&["migrate", "--store", &store, "--broker", &own]);
    assert!(Postrider::connect_with_store(&other, &store).await.is_err());
    Postrider::connect_with_store(&own, &store).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn releases_the_outbox_after_a_switch() {
    let folder = tempfile::tempdir().unwrap();
    let [old, new] =
        ["old", "new"].map(|it| format!("sqlite:{}", folder.path().join(it).display()));
    let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
    Postrider::open(&old)
        .await
        .unwrap()
        .commit(Changes::new().publish("7", invoice))
        .await
        .unwrap();
    run(&["migrate", "--broker", &new]);
    run(&["tenants", "switch-broker", "--yes", "--store", &old, "--broker", &new]);
    assert!(fail(1, &["messages", "release", "--store", &old]).contains("which has 1 messages"));
    for expected in ["the outbox is released\n", "the outbox was not held\n"] {
        assert_eq!(run(&["messages", "release", "--yes", "--store", &old]), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_store_follows_only_the_broker_to_which_it_was_switched() {
    in_new_database(async |store| {
        let [rabbitmq, nats] =
            ["POSTRIDER_AMQP_URL", "POSTRIDER_NATS_URL"].map(|it| std::env::var(it).unwrap());
        let prefix = format!("t{}.", Env::system().new_id().simple());
        let uses = async |broker: &str| {
            let post = client(broker, &prefix, store).await;
            let note = postrider::store::ItemChange::put("note", "1", "");
            post.commit(Changes::new().item(note)).await.is_ok()
        };
        // A program that may not declare the exchange is known by its address.
        assert!(uses(&format!("{rabbitmq}?topology=provisioned")).await && !uses(&nats).await);
        assert!(uses(&rabbitmq).await);
        assert!(
            uses(&rabbitmq.replacen("amqp", "amqp10", 1).replace("127.0.0.1", "localhost")).await
        );
        let (tenant, mut old) = (format!("/:{prefix}"), &*rabbitmq);
        for new in [&*nats, store, &*rabbitmq] {
            assert!(!uses(new).await, "{new}");
            let switch = ["tenants", "switch-broker", &tenant, "--store", store, "--broker", new];
            assert!(fail(1, &switch).contains("add --yes"));
            assert!(uses(old).await, "{old}");
            run(&[&switch[..], &["--yes"]].concat());
            assert!(uses(new).await && !uses(old).await, "from {old} to {new}");
            old = new;
        }
    })
    .await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_prints_the_command_that_moves_stranded_work() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("my shop.db").display());
    let store = postrider::store(&url).await.unwrap();
    let status = ["status", "--broker", "memory://new", "--store", &url, "--wait", "30000"];
    for old in ["anna's $shop", "--force"] {
        let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
        let changes = Changes::new().publish("7", invoice).for_tenant(&Tenant::named(old));
        store.commit(changes).await.unwrap();
        let text = run(&status);
        let problem = format!("DEGRADED  1 message in the outbox waits for tenant '{old}'");
        let mut lines = text.lines().skip_while(|line| !line.starts_with(&problem));
        let command = lines.nth(1).expect(&text);
        let script = format!(r#"postrider() {{ "$0" "$1" "$2" --yes "${{@:3}}"; }}; {command}"#);
        let mut shell = Command::new("bash");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_postrider")]).env_remove("POSTRIDER_STORE");
        let output = shell.output().unwrap();
        assert!(output.stdout.starts_with(b"1 sagas and messages reassigned"), "{output:?}");
        assert!(!run(&status).contains("tenants reassign"));
    }
}

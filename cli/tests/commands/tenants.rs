use std::{process::Command, time::Duration};

use postrider::{
    Changes, Defaults, HandlerError, OutboxRelay, Saga, Sagas,
    core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology},
    saga::RunningSagas,
    store::Tenant,
};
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
    let moved = run(&command(&["reassign", "(none)", "old:a."]));
    assert_eq!(
        moved,
        "1 sagas and messages reassigned\nThey wait until a program of 'old:a.' runs.\n"
    );
    assert!(run(&command(&["reassign", "odl", "/"])).contains("Check the name"));

    let transport = postrider::connect("memory://").await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("invoices"))).await.unwrap();
    let mut invoices = transport.consumer("invoices", ConsumerOptions::default()).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    assert!(run(&command(&["reassign", "old:a.", "/"])).starts_with("2 sagas and messages"));
    for _ in 0..2 {
        timeout(Duration::from_secs(30), invoices.recv()).await.unwrap().unwrap().unwrap().ack();
    }
    let listed: Value = serde_json::from_str(&run(&command(&["list", "--json"]))).unwrap();
    assert_eq!((&listed[0]["tenant"], &listed[0]["is_running"]), (&"/".into(), &true.into()));
    assert!(fail(1, &command(&["reassign", "/", "new"])).contains("--force"));
    assert!(fail(1, &command(&["reassign", "new", "(none)"])).contains("must have a name"));
}

async fn approve(saga: Saga, (): ()) -> Result<u32, HandlerError> {
    saga.signal("approval").await
}

/// Starts a program whose saga `id` waits for a signal.
async fn start(broker: &str, defaults: Defaults, store: &str, id: &str) -> RunningSagas {
    let transport = defaults.on(&postrider::connect(broker).await.unwrap());
    let store = postrider::store(store).await.unwrap();
    let sagas = Sagas::new(&transport, &store).on("approve", approve).start().await.unwrap();
    sagas.start_saga("approve", id, &()).await.unwrap();
    sagas
}

async fn finish(sagas: RunningSagas, id: &str) {
    sagas.signal(id, "approval", &7).await.unwrap();
    let result = timeout(Duration::from_secs(60), sagas.run::<u32>("approve", id, &())).await;
    assert_eq!(result.unwrap().unwrap(), 7);
    sagas.stop(STOP).await;
}

const STOP: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saga_continues_under_another_in_memory_broker() {
    let folder = tempfile::tempdir().unwrap();
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    start("memory://tenants-first", Defaults::new(), &store, "7").await.stop(STOP).await;
    finish(start("memory://tenants-second", Defaults::new(), &store, "7").await, "7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_real_broker_takes_work_over_but_is_never_taken_over() {
    in_new_database(async |url| {
        start("memory://tenants-test", Defaults::new(), url, "7").await.stop(STOP).await;
        finish(start(url, Defaults::new(), url, "7").await, "7").await;

        // This is the tenant `/`, as that of the real broker was.
        start("memory://", Defaults::new(), url, "8").await.stop(STOP).await;
        let other = start("memory://tenants-other", Defaults::new(), url, "9").await;
        let refusal = other.signal("8", "approval", &7).await.unwrap_err();
        assert!(refusal.to_string().contains("belongs to the tenant '/'"), "{refusal}");
        other.stop(STOP).await;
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
        let script = format!(r#"postrider() {{ "$0" "$@"; }}; {command}"#);
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_postrider")]).env_remove("POSTRIDER_STORE");
        let output = shell.output().unwrap();
        assert!(output.stdout.starts_with(b"1 sagas and messages reassigned"), "{output:?}");
        assert!(!run(&status).contains("tenants reassign"));
    }
}

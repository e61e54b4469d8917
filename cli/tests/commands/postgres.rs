//! PostgreSQL as the broker.

use std::{env, net::TcpListener, process::Command, time::Duration};

use postrider::{
    Context, EventBus, RpcServer, Task, Worker,
    core::Env,
    transport_postgres::{MIGRATIONS, Postgres},
};
use postrider_testkit::wait::eventually;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{sync::mpsc, task::block_in_place, time::timeout};

use crate::{fail, run};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Ship(u32);

impl Task for Ship {
    const TYPE: &'static str = "ship";
}

pub(crate) async fn execute(url: &str, sql: &str) {
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
}

pub(crate) async fn in_new_database(test: impl AsyncFnOnce(&str)) {
    let server = env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL");
    let name = format!("test_{}", Env::system().new_id().simple());
    execute(&server, &format!("create database {name}")).await;
    let (address, _) = server.rsplit_once('/').unwrap();
    test(&format!("{address}/{name}")).await;
    execute(&server, &format!("drop database {name} with (force)")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn only_migrate_creates_the_tables() {
    in_new_database(async |url| {
        let unusual = format!(" {}\n", url.replacen("postgres", "PostgreSQL", 1));
        for url in [url, &unusual] {
            let error = fail(1, &["status", "--broker", url]);
            assert!(error.contains("tables of the broker are missing"), "{error}");
        }
        let migrated = run(&["migrate", "--broker", &unusual]);
        assert_eq!(migrated, "the tables of the broker are up to date\n");
        run(&["status", "--broker", url]);
        assert!(fail(1, &["sagas", "list", "--store", url]).contains("tables of the store"));
        let both = run(&["migrate", "--broker", url, "--store", url]);
        assert_eq!(both, format!("the tables are up to date\n{migrated}"));
        assert!(run(&["sagas", "list", "--store", url]).starts_with("SAGA"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn only_migrate_updates_the_tables() {
    in_new_database(async |url| {
        let missing = async || Postgres::missing_migrations(url).await.unwrap();
        execute(url, MIGRATIONS[0]).await;
        run(&["status", "--broker", url]);
        let reader = format!("{url}?options=-c%20role%3Dpg_read_all_data");
        let error = fail(1, &["migrate", "--broker", &reader]);
        assert!(error.contains("as the owner of the tables"), "{error}");
        assert_eq!(missing().await, MIGRATIONS.len() - 1);
        run(&["migrate", "--broker", url]);
        assert_eq!(missing().await, 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn an_administrator_can_run_the_printed_migrations() {
    in_new_database(async |url| {
        let broker = format!("{url}?schema=billing");
        execute(url, &run(&["migrate", "--print", "postgres-broker", "--broker", &broker])).await;
        execute(url, "select from billing_broker.queues").await;
        assert_eq!(Postgres::missing_migrations(&broker).await.unwrap(), 0);
        run(&["status", "--broker", &broker]);
        assert!(fail(1, &["status", "--broker", url]).contains("run `postrider migrate`"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn sends_calls_tasks_and_events() {
    in_new_database(async |url| {
        let transport = postrider::connect(url).await.unwrap();
        let send =
            |arguments: &[&str]| block_in_place(|| run(&[arguments, &["--broker", url]].concat()));
        let double =
            RpcServer::new("shop").method_named("double", |n: u32, _| async move { Ok(2 * n) });
        let server = double.start(&transport).await.unwrap();
        assert_eq!(send(&["call", "shop", "double", "21"]), "42\n");

        let (sender, mut shipped) = mpsc::unbounded_channel();
        let worker = Worker::new("ship").on(move |Ship(order), _: Context| {
            sender.send(order).unwrap();
            async { Ok(()) }
        });
        let worker = worker.start(&transport).await.unwrap();
        send(&["submit", "ship", "7"]);
        assert_eq!(timeout(TIMEOUT, shipped.recv()).await.unwrap(), Some(7));

        let _bus = EventBus::new(&transport).await.unwrap();
        let tail = ["tail", "order.*", "--max", "1", "--broker", url].map(str::to_owned);
        let tail = tokio::task::spawn_blocking(move || run(&tail.each_ref().map(String::as_str)));
        // Events before the start of `tail` have no subscriber.
        while !tail.is_finished() {
            send(&["publish", "order.created", "8"]);
        }
        let event: Value = serde_json::from_str(&tail.await.unwrap()).unwrap();
        assert_eq!((&event["type"], &event["body"]["data"]), (&"order.created".into(), &8.into()));
        server.stop(TIMEOUT).await;
        worker.stop(TIMEOUT).await;
        transport.close(TIMEOUT).await.unwrap();
    })
    .await;
}

#[test]
fn explains_wrong_urls_without_their_passwords() {
    for (url, expected) in [
        ("postgres://me:s3cret@/shop?heartbeats=5", "`heartbeats`"),
        ("postgresql://me:s3cret@/shop?schema=A", "`schema`"),
        ("postgres://me@/shop?password=a&s3cret", "percent-encode"),
        ("postgres:me:s3cret", "postgres://"),
    ] {
        let error = fail(1, &["status", "--broker", url]);
        assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
    }
}

#[test]
fn migrate_leaves_other_brokers_alone() {
    let folder = tempfile::tempdir().unwrap();
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    let output = run(&["migrate", "--store", &store, "--broker", "pigeon://loft"]);
    assert_eq!(output, "the tables are up to date\n");
    let error = fail(2, &["migrate", "--broker", "memory://"]);
    assert!(error.contains("only a postgres:// or sqlite: broker has tables"), "{error}");
}

#[test]
fn export_warns_that_its_definitions_are_for_rabbitmq() {
    let admin = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = admin.local_addr().unwrap().to_string();
    std::thread::spawn(move || admin.accept().map(drop));
    let mut tool = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tool.args(["topology", "export", &address]).env("POSTRIDER_BROKER", "postgres:///shop");
    let error = String::from_utf8(tool.output().unwrap().stderr).unwrap();
    assert!(error.starts_with("warning: these definitions are only for RabbitMQ"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn status_names_the_session_that_locks_the_messages() {
    in_new_database(async |url| {
        run(&["migrate", "--broker", url]);
        run(&["status", "--broker", url]);
        let report = format!("{url}?application_name=report");
        let (client, connection) =
            tokio_postgres::connect(&report, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("begin; lock table postrider_broker.messages").await.unwrap();
        let status =
            eventually(|| run(&["status", "--broker", url]), |it| it.contains("('report')")).await;
        assert!(!status.contains("--prefix"), "{status}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn clients_and_commands_take_the_login_from_a_callback_or_from_files() {
    in_new_database(async |url| {
        let config: tokio_postgres::Config = url.parse().unwrap();
        let user = config.get_user().unwrap().to_owned();
        let password =
            String::from_utf8_lossy(config.get_password().unwrap_or(b"none")).into_owned();
        let url = format!("postgres://nobody@{}", url.rsplit_once('@').unwrap().1);
        let credentials = postrider::Credentials::new(&user, &password);
        let options = postrider::Options::default()
            .with_credentials(move || std::future::ready(Ok(credentials.clone())));
        let post = postrider::Postrider::open_with(&url, options).await.unwrap();
        post.transport().close(TIMEOUT).await.unwrap();

        let folder = tempfile::tempdir().unwrap();
        let url =
            format!("{url}?user_file={0}/user&password_file={0}/password", folder.path().display());
        assert!(fail(1, &["sagas", "list", "--store", &url]).contains("cannot read password_file"));
        std::fs::write(folder.path().join("user"), user).unwrap();
        std::fs::write(folder.path().join("password"), password + "\n").unwrap();
        run(&["status", "--broker", &url, "--store", &url]);
    })
    .await;
}

//! Kills the shop of the example `outbox` between any two of commit, publish, confirm and delete, and around the commit of
//! a subscription.

#[path = "../common/crashes.rs"]
mod crashes;
#[allow(dead_code)]
#[path = "../../src/bin/outbox.rs"]
mod outbox;

use std::{
    collections::{BTreeSet, HashMap},
    env,
    future::ready,
    io::{read_to_string, stdin},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use crashes::{CRASH_AT, CRASH_COUNT, CRASHED, Crash, CrashingCommits, CrashingTransport};
use outbox::OrderCreated;
use postrider::{
    Changes, EventBus, Result, Store, Subscription, Transport, app::Postrider, core::Env,
    pubsub::RawEvent, store::ItemQuery,
};
use postrider_testkit::hooks::HookedStore;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::mpsc,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::common::{Protocol, TIMEOUT, VirtualHost, variable, with_database};

/// A process kills itself once at each of these points.
const CRASHES: [&str; 8] = [
    "before order",
    "after order",
    "after send",
    "after message",
    "before deletion",
    "after deletion",
    "before invoice",
    "after invoice",
];

/// Variables of child processes.
const BROKER: &str = "POSTRIDER_OUTBOX_BROKER";
const STORE: &str = "POSTRIDER_OUTBOX_STORE";

/// Begins the line that a process prints after it has stored an order.
const CREATED: &str = "created ";

fn describe(changes: &Changes) -> Result<&'static str> {
    let has = |kind| changes.items.iter().any(|item| item.kind == kind);
    Ok(match () {
        () if !changes.published.is_empty() => "deletion",
        () if has("order") => "order",
        () if has("invoice") => "invoice",
        () => "other",
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_survive_crashes_on_sqlite() {
    if run_child().await {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    run("outbox_crashes::orders_survive_crashes_on_sqlite", store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_survive_crashes_on_postgres() {
    if run_child().await {
        return;
    }
    with_database(async |url| run("outbox_crashes::orders_survive_crashes_on_postgres", url).await)
        .await;
}

/// Runs the shop if this is a child process. Creates orders if it will crash.
async fn run_child() -> bool {
    let (Ok(broker), Ok(store)) = (env::var(BROKER), env::var(STORE)) else { return false };
    let crash = Crash::from_env();
    let inner = postrider::connect(&broker).await.expect("a connection");
    let transport: Arc<dyn Transport> = Arc::new(CrashingTransport { inner, crash: crash.clone() });
    let inner = postrider::store(&store).await.expect("a database");
    let store: Arc<dyn Store> = HookedStore::new(&inner, CrashingCommits { crash, describe });
    let post = Postrider::new(&transport).with_store(&store);
    let shop = outbox::service(&post).expect("a store");
    let shop = shop.outbox(|relay| relay.lease(Duration::from_secs(1)));
    let service = shop.start().await.expect("a service");
    let process = Env::system().new_id();
    // Until the crash. The relay may need few commits for many orders.
    let orders = if variable(CRASH_AT).is_empty() { 0 } else { u64::MAX };
    for cents in 1..=orders {
        let order = OrderCreated { id: format!("{process}/{cents}"), cents };
        outbox::create(&post, &order).await.expect("the order is stored");
        println!("{CREATED}{}", order.id);
    }
    // Until the parent process ends.
    let _end = spawn_blocking(|| read_to_string(stdin())).await;
    service.stop().await;
    true
}

/// Starts a child process that kills itself at a point, or at none if it is empty.
fn start(test: &str, broker: &str, store: &str, point: &str) -> Child {
    let count = 1 + Env::system().random() % 5;
    let mut command = Command::new(env::current_exe().expect("this program"));
    command.args(["--exact", test, "--nocapture"]).env(BROKER, broker).env(STORE, store);
    command.env(CRASH_AT, point).env(CRASH_COUNT, count.to_string());
    let output = if point.is_empty() { Stdio::null() } else { Stdio::piped() };
    command.stdin(Stdio::piped()).stdout(output).kill_on_drop(true);
    command.spawn().expect("a process")
}

async fn run(test: &str, store_url: String) {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let transport = postrider::connect(&host.url("guest")).await.expect("a connection");
    let (sender, mut published) = mpsc::unbounded_channel();
    let audit = Subscription::durable("audit", "orders").unordered().on_pattern(
        "order.created",
        move |event: RawEvent, context| {
            let order = event.aggregate_id().unwrap_or_default().to_owned();
            let id = context.message_id().unwrap_or_default().to_owned();
            ready(sender.send((order, id)).map_err(Into::into))
        },
    );
    let bus = EventBus::new(&transport).await.expect("the bus");
    let audit = bus.subscribe(audit).await.expect("a subscription");

    let mut acknowledged = BTreeSet::new();
    for point in CRASHES {
        let mut shop = start(test, &host.program_url(), &store_url, point);
        let mut lines = BufReader::new(shop.stdout.take().expect("its output")).lines();
        let mut has_crashed = false;
        let reading = async {
            while let Ok(Some(line)) = lines.next_line().await {
                has_crashed |= line.contains(CRASHED);
                acknowledged.extend(line.split_once(CREATED).map(|(_, order)| order.to_owned()));
            }
        };
        timeout(TIMEOUT, reading).await.unwrap_or_else(|_| panic!("no crash {point}"));
        assert!(has_crashed, "the process ended before the crash {point}");
    }

    let store = postrider::store(&store_url).await.expect("a database");
    let mut last = start(test, &host.program_url(), &store_url, "");
    let finish = async {
        let count = async |kind| store.count_items(kind).await.expect("the count");
        while count("invoice").await < count("order").await
            || !store.messages(0, 1).await.expect("the outbox").is_empty()
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, finish).await.expect("all orders have an invoice");
    drop(last.stdin.take());
    assert!(last.wait().await.expect("its status").success());

    let items = async |kind| store.items(&ItemQuery::new(kind, usize::MAX)).await.expect("items");
    let orders: BTreeSet<_> = items("order").await.into_iter().map(|order| order.key).collect();
    assert!(acknowledged.is_subset(&orders), "orders were lost");
    // A repeated effect would increase the version.
    let invoices = items("invoice").await;
    assert!(invoices.iter().all(|invoice| invoice.version == 1), "{invoices:?}");
    assert!(invoices.iter().map(|invoice| &invoice.key).eq(&orders), "each order has an invoice");

    let mut message_ids = HashMap::new();
    let mut messages = 0;
    while message_ids.len() < orders.len() {
        let (order, id) =
            timeout(TIMEOUT, published.recv()).await.expect("an event").expect("open");
        assert!(orders.contains(&order), "the event of {order}, which was not stored");
        let first = message_ids.entry(order).or_insert_with(|| id.clone());
        assert_eq!(*first, id, "a repeated event has the same ID");
        messages += 1;
    }
    assert!(messages > orders.len(), "some events were repeated");
    audit.stop(TIMEOUT).await;
    transport.close(TIMEOUT).await.expect("closing");
    host.remove().await;
}

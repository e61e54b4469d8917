//! Kills the services of the shop while they take orders, and then checks the database.
//!
//! `scripts/crash-campaign` runs it for a longer time.

#[path = "../../../examples/tests/common/crashes.rs"]
mod crashes;
#[path = "../../../store-postgres/tests/server/own_server.rs"]
mod own_server;
mod points;
mod processes;
mod program;
#[allow(dead_code)]
#[path = "../../../examples/src/bin/shop/services/mod.rs"]
pub(crate) mod services;
#[allow(dead_code)]
#[path = "../../../examples/src/bin/shop/processes.rs"]
mod shop_processes;

use std::{collections::HashMap, env, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider::{
    CallOptions, RpcClient, Store, Transport,
    message::Naming,
    saga::{SagaClient, SagaInfo, SagaStatus},
    store::{ItemQuery, OutboxQuery, Tenant},
};
use postrider_examples::units::{Cents, Day};
use postrider_testkit::wait::until_ok;
use tokio::{
    process::Command,
    sync::watch,
    task::{JoinSet, block_in_place},
    time::{sleep, timeout},
};

use self::{
    own_server::{OwnServer, url_of},
    points::CRASHES,
    processes::{Campaign, Remaining, keep_running, run_child},
    program::Program,
    services::{Service, inventory::MAX_CDS_PER_ORDER, messages::Order, payment::MAX_PRICE},
};
use crate::common::{Protocol, VirtualHost, with_database};

/// Enough for a saga that is stuck on purpose.
const MIN_ORDERS: usize = 300;

/// A slow machine places as many orders for each second of `POSTRIDER_CRASH_SECONDS`, in more time.
const MIN_ORDERS_PER_SECOND: usize = 34;

const MAX_RUNNING: usize = 150;

/// Longer than the leases of crashed processes.
const MAX_WAIT: Duration = Duration::from_secs(120);

/// The additional time until all crashes have happened. Below the limit of nextest, so that a failure names the missing ones.
const MAX_TIME: Duration = Duration::from_secs(8 * 60);

mod tag_campaign {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_campaign_on_sqlite() {
        if run_child().await {
            return;
        }
        let folder = tempfile::tempdir().expect("a folder");
        let store = format!("sqlite:{}", folder.path().join("shop.db").display());
        run("crash::tag_campaign::crash_campaign_on_sqlite", store, Program(0), &["4.3"]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_campaign_on_postgres() {
        if run_child().await {
            return;
        }
        let test = async |url| {
            run(
                "crash::tag_campaign::crash_campaign_on_postgres",
                url,
                Program(0),
                &["4.3", "postgres"],
            )
            .await;
        };
        with_database(test).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_campaign_with_postgres_alone() {
        const TEST: &str = "crash::tag_campaign::crash_campaign_with_postgres_alone";
        if !run_child().await {
            with_database(async |url| run_with_one_database(TEST, &url).await).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_campaign_with_one_file() {
        if !run_child().await {
            let folder = tempfile::tempdir().expect("a folder");
            let url = format!("sqlite:{}", folder.path().join("shop.db").display());
            run_with_one_database("crash::tag_campaign::crash_campaign_with_one_file", &url).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_campaign_on_nats() {
        if run_child().await {
            return;
        }
        let (host, folder) =
            (VirtualHost::new(Protocol::Nats).await, tempfile::tempdir().expect("a folder"));
        let (test, store) = (
            "crash::tag_campaign::crash_campaign_on_nats",
            format!("sqlite:{}", folder.path().join("shop.db").display()),
        );
        run_campaign(Campaign::new(test, &host.program_url(), &store), &[]).await;
    }

    mod tag_own_postgres {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn crash_campaign_with_postgres_alone_that_is_killed() {
            const TEST: &str = "crash::tag_campaign::tag_own_postgres::crash_campaign_with_postgres_alone_that_is_killed";
            if run_child().await {
                return;
            }
            let primary = OwnServer::primary();
            let standby = primary.synchronous_standby().await;
            let url = url_of(&[primary.port, standby.port]);
            let store = postrider::store(&url).await.expect("a database");
            let kill = async {
                for sixths in 1..=2 {
                    wait_for_finished_sagas(&store, sixths * MIN_ORDERS / 6).await;
                    block_in_place(|| {
                        primary.crash();
                        primary.restart();
                    });
                }
                wait_for_finished_sagas(&store, MIN_ORDERS / 2).await;
                primary.crash();
                standby.promote();
            };
            tokio::join!(run_with_one_database(TEST, &url), kill);
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn crash_campaign_with_two_programs_and_a_failover() {
            const TEST: &str = "crash::tag_campaign::tag_own_postgres::crash_campaign_with_two_programs_and_a_failover";
            if run_child().await {
                return;
            }
            let primary = OwnServer::primary();
            let standby = primary.synchronous_standby().await;
            let url = url_of(&[primary.port, standby.port]);
            let store = postrider::store(&url).await.expect("a database");
            let fail_over = async {
                // Each program still has most of its orders before it.
                wait_for_finished_sagas(&store, MIN_ORDERS / 3).await;
                primary.crash();
                standby.promote();
            };
            tokio::join!(
                run(TEST, url.clone(), Program(0), &[]),
                run(TEST, url.clone(), Program(1), &[]),
                fail_over
            );
        }
    }
}

async fn wait_for_finished_sagas(store: &Arc<dyn Store>, count: usize) {
    while retry(async || store.count_items("finished_saga").await).await < count as u64 {
        sleep(Duration::from_millis(20)).await;
    }
}

/// Runs on RabbitMQ. `servers` are the versions in `scripts/brokers`.
async fn run(test: &'static str, store: String, program: Program, servers: &[&str]) {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    run_campaign(Campaign { program, ..Campaign::new(test, &host.program_url(), &store) }, servers)
        .await;
    host.remove().await;
}

async fn run_with_one_database(test: &'static str, url: &str) {
    run_campaign(Campaign::new(test, url, url), &[]).await;
}

async fn run_campaign(campaign: Campaign, servers: &[&str]) {
    let transport = postrider::connect(&campaign.broker).await.expect("a connection");
    let store = retry(async || postrider::store(&campaign.store).await).await;
    let (program, tenant) = (campaign.program, Tenant::of(&transport));
    // Two programs share the store of one campaign.
    retry(async || postrider::store::Tenants::new(&store).add(&tenant).await).await;

    let (remaining, _) = watch::channel(CRASHES.to_vec());
    let (stop, _) = watch::channel(false);
    let mut services = JoinSet::new();
    for service in Service::ALL {
        let (remaining, stop) = (remaining.clone(), stop.subscribe());
        services.spawn(keep_running(campaign.clone(), service, remaining, stop));
    }
    let (placed, has_placed) = watch::channel(false);
    let place = async {
        let orders = place_orders(&transport, &store, program, &remaining).await;
        placed.send_replace(true);
        orders
    };
    let check = async {
        let (orders, kills) = tokio::join!(place, kill_servers(servers, has_placed));
        wait_until_finished(&store, program, &tenant).await;
        let stuck = check_records(&store, program, orders).await;
        wait_for_emails(&store, program, orders - stuck).await;
        wait_for_empty_queues(&*transport).await;
        (orders, kills, stuck)
    };
    let (orders, kills, stuck) = tokio::select! {
        counts = check => counts,
        ended = services.join_next() => panic!("a service has failed: {ended:?}"),
    };
    stop.send_replace(true);
    let crashes: usize = services.join_all().await.into_iter().sum();
    assert_eq!(check_queues(&*transport).await, Ok(()));
    println!(
        "{orders} orders, {crashes} crashes of services, {kills} of servers, {stuck} sagas stuck on purpose"
    );
    transport.close(MAX_WAIT).await.expect("closing");
}

/// Kills the broker and the database from time to time, if this is enabled. Returns how often.
async fn kill_servers(servers: &[&str], mut has_placed: watch::Receiver<bool>) -> usize {
    const PAUSE: Duration = Duration::from_secs(15);
    if servers.is_empty() || env::var_os("POSTRIDER_CRASH_SERVERS").is_none() {
        return 0;
    }
    let mut kills = 0;
    while timeout(PAUSE, has_placed.wait_for(|placed| *placed)).await.is_err() {
        for command in ["kill", "start"] {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/brokers");
            let arguments = [command, "--version", servers[kills % servers.len()]];
            let status = Command::new(script).args(arguments).status().await;
            assert!(status.expect("a script").success(), "{arguments:?}");
        }
        kills += 1;
    }
    assert!(kills >= servers.len(), "the test was too short to kill each server");
    kills
}

/// Repeats a request while the broker or the database is not available.
async fn retry<T>(request: impl AsyncFn() -> postrider::Result<T>) -> T {
    let repeat = async {
        loop {
            match request().await {
                Ok(value) => return value,
                Err(error) => eprintln!("{error}; retrying"),
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(MAX_WAIT, repeat).await.expect("the server is available again")
}

/// Of 25 orders, inventory rejects the 5 with more than 20 CDs, and payment the 2 above $300.
fn order(program: Program, index: usize) -> Order {
    let cds = u32::try_from(index % 25 + 1).expect("a small number");
    let (day, price) = (Day::parse("19970101").expect("a day"), Cents(u64::from(cds) * 1_600));
    Order { id: format!("{}{index:06}", program.prefix()), customer: 1, day, cds, price }
}

/// The release of some reservations fails, so that their sagas are stuck.
fn fails_on_purpose(order_id: &str) -> bool {
    order_id.parse::<usize>().is_ok_and(|index| index % 250 == 18)
}

/// Places orders until the time is over and each crash has happened. Returns their number.
async fn place_orders(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    program: Program,
    remaining: &Remaining,
) -> usize {
    let seconds =
        env::var("POSTRIDER_CRASH_SECONDS").map_or(30, |text| text.parse().expect("a number"));
    let end = transport.env().deadline(Duration::from_secs(seconds));
    let min_orders = MIN_ORDERS.max(seconds as usize * MIN_ORDERS_PER_SECOND);
    let (client, sagas) =
        (RpcClient::new(transport).await.expect("a client"), SagaClient::new(store));
    let mut orders = 0;
    loop {
        let missing = remaining.borrow().clone();
        let now = transport.env().now();
        if now >= end && missing.is_empty() && orders >= min_orders {
            return orders;
        }
        assert!(now < end + MAX_TIME, "crashes that have not happened: {missing:?}");
        let running = list(&sagas, program, Some(SagaStatus::Running)).await;
        let next = orders + MAX_RUNNING.saturating_sub(running.len());
        join_all((orders..next).map(|index| place_order(&client, order(program, index)))).await;
        orders = next;
        sleep(Duration::from_millis(20)).await;
    }
}

/// Repeats the request until it succeeds, because the service crashes.
async fn place_order(client: &RpcClient, order: Order) {
    let options = CallOptions::default().idempotent(true);
    while let Err(error) =
        client.call_named::<_, ()>("checkout", "start", &order, options.clone()).await
    {
        assert!(error.class().is_retryable(), "{error}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the sagas of a program with this status, or all its unfinished ones.
async fn list(sagas: &SagaClient, program: Program, status: Option<SagaStatus>) -> Vec<SagaInfo> {
    let all = retry(async || sagas.list(status, "", usize::MAX).await).await;
    all.into_iter().filter(|saga| saga.id.starts_with(&program.prefix())).collect()
}

async fn wait_until_finished(store: &Arc<dyn Store>, program: Program, tenant: &Tenant) {
    let outbox = OutboxQuery::new([tenant.clone(), Tenant::default()], 1);
    let sagas = SagaClient::new(store);
    let finished = async {
        loop {
            let unfinished = list(&sagas, program, None).await;
            let is_stuck = |status| status == SagaStatus::Stuck;
            let has_outbox = !retry(async || store.outbox(&outbox).await).await.is_empty();
            if !has_outbox && unfinished.iter().all(|saga| is_stuck(saga.status)) {
                return;
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(MAX_WAIT, finished).await.expect("all sagas end or are stuck");
}

/// Waits until the customers of all orders have received an e-mail.
async fn wait_for_emails(store: &Arc<dyn Store>, program: Program, count: usize) {
    let query = ItemQuery::new("email", usize::MAX).with_prefix(program.prefix());
    let sent = async {
        while store.items(&query).await.expect("records").len() < count {
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(MAX_WAIT, sent).await.expect("all e-mails are sent");
}

/// Returns the contents of all records of a kind by order.
async fn read(store: &dyn Store, kind: &str) -> HashMap<String, String> {
    let items = store.items(&ItemQuery::new(kind, usize::MAX)).await.expect("records");
    let records = items.into_iter().map(|item| {
        let text = String::from_utf8(item.data.to_vec()).expect("text");
        // Each request writes the record once.
        let max_version = if text == "undone" { 2 } else { 1 };
        assert!(item.version <= max_version, "{kind}: {item:?}");
        (item.key, text)
    });
    records.collect()
}

/// Checks that each order was taken completely or not at all. Returns the number of stuck sagas.
async fn check_records(store: &Arc<dyn Store>, program: Program, orders: usize) -> usize {
    let mut statuses = HashMap::new();
    for status in [SagaStatus::Completed, SagaStatus::Compensated, SagaStatus::Stuck] {
        let sagas = list(&SagaClient::new(store), program, Some(status)).await;
        statuses.extend(sagas.into_iter().map(|saga| (saga.id, status)));
    }
    assert_eq!(statuses.len(), orders, "each saga has ended");
    let [created, reserved, charged, shipped] =
        ["order", "reservation", "payment", "shipment"].map(|kind| read(&**store, kind));
    let (created, reserved, charged, shipped) = tokio::join!(created, reserved, charged, shipped);
    let mut stuck = 0;
    for order in (0..orders).map(|index| order(program, index)) {
        let record = |records: &HashMap<String, String>| {
            records.get(&order.id).filter(|text| *text != "undone").cloned()
        };
        let actual = [&created, &reserved, &charged, &shipped].map(record);
        let (cds, cents) = (Some(order.cds.to_string()), Some(order.price.0.to_string()));
        let is_accepted = order.cds <= MAX_CDS_PER_ORDER && order.price <= MAX_PRICE;
        let expected = match statuses[&order.id] {
            SagaStatus::Completed => {
                assert!(is_accepted, "{order:?}");
                [cents.clone(), cds.clone(), cents, cds]
            }
            SagaStatus::Stuck => {
                assert!(fails_on_purpose(&order.id), "{order:?}");
                stuck += 1;
                [cents, cds, None, None]
            }
            _ => [None, None, None, None],
        };
        assert_eq!(actual, expected, "{order:?} is {:?}", statuses[&order.id]);
    }
    stuck
}

/// Duplicates can follow the last effect. NATS returns the messages of a killed process only after seconds.
async fn wait_for_empty_queues(transport: &dyn Transport) {
    let stay_empty = async || {
        check_queues(transport).await?;
        // RabbitMQ does not count the messages that a service has just received.
        sleep(Duration::from_secs(2)).await;
        check_queues(transport).await
    };
    until_ok(MAX_WAIT, stay_empty).await;
}

async fn check_queues(transport: &dyn Transport) -> Result<(), String> {
    let naming = Naming::default();
    let services = ["checkout", "orders", "inventory", "payment", "shipping"];
    let mut queues: Vec<_> = services.iter().map(|service| naming.rpc_queue(service)).collect();
    queues.push(naming.durable_subscription_queue("notification", "orders"));
    queues.extend(queues.clone().iter().map(|queue| naming.dead_letter_queue(queue)));
    for queue in queues {
        let info = retry(async || transport.queue_info(&queue).await).await;
        let messages = info.map_or(0, |info| info.ready + info.unsettled.unwrap_or(0));
        if messages > 0 {
            return Err(format!("{messages} messages in {queue}"));
        }
    }
    Ok(())
}

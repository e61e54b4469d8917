//! The shop of the examples takes its real orders, while its processes and the server are killed.

// The modules of the shop import these from the library of the examples.
extern crate self as postrider_examples;

#[path = "../../../examples/src/bin/shop/customers.rs"]
mod customers;
#[allow(dead_code, reason = "this test needs no harness")]
#[path = "support/harness.rs"]
mod harness;
#[allow(dead_code, unused_imports)]
#[path = "../../../examples/src/input.rs"]
mod input;
#[allow(dead_code)]
#[path = "../../../examples/src/bin/shop/services/mod.rs"]
mod services;
#[allow(dead_code, unused_imports)]
#[path = "../../../examples/src/units.rs"]
mod units;

use std::{env, process::Stdio, sync::Arc, time::Duration};

use indicatif::ProgressBar;
use postrider::{Transport, app::Postrider, store::ItemQuery};
use postrider_valkey::{Options, Valkey};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};

use self::{
    customers::{place_orders, wait_for_records},
    harness::{DURABLE, Server},
    input::{Input, Purchase},
    services::{
        Service,
        messages::{Order, day_id},
        records::{read, total},
    },
};

const RUN: &str = "run";
const ORDERS: usize = 6_919;
const DAYS: usize = 545;

/// Each service is killed twice.
const KILLS: usize = 2 * Service::ALL.len();

async fn connect(broker: &str, store: &str) -> Postrider {
    let transport = Valkey::connect(broker, Options::default()).await.expect("a connection");
    let transport: Arc<dyn Transport> = Arc::new(transport);
    Postrider::new(&transport).with_store(&postrider::store(store).await.expect("a store"))
}

async fn serve(index: &str, broker: &str, store: &str) {
    let service = Service::ALL[index.parse::<usize>().expect("a number")];
    let post = connect(broker, store).await;
    let running = [service.builder(&post, false).start().await.expect("a start")];
    println!("ready");
    panic!("{}", services::ended(&running).await);
}

async fn start(index: usize, broker: &str, store: &str) -> Child {
    let mut command = Command::new(env::current_exe().expect("a path"));
    command.args(["serve", &index.to_string(), broker, store]).stdout(Stdio::piped());
    let mut process = command.kill_on_drop(true).spawn().expect("a process");
    let line = BufReader::new(process.stdout.take().expect("a pipe")).lines().next_line().await;
    assert_eq!(line.expect("its output").as_deref(), Some("ready"));
    process
}

fn orders() -> Vec<Order> {
    let order = |(number, purchase): (usize, &Purchase)| {
        let Purchase { customer, day, cds, price } = *purchase;
        Order { id: format!("{}/{number:06}", day_id(RUN, day)), customer, day, cds, price }
    };
    let input = Input::parse(include_bytes!("../../../examples/data/CDNOW_sample.txt"));
    (1..).zip(&input.purchases).map(order).collect()
}

async fn each_effect_happens_once() {
    let (server, folder) = (Server::start(DURABLE).await, tempfile::tempdir().expect("a folder"));
    let (broker, file) =
        (server.url(), format!("sqlite:{}", folder.path().join("shop.db").display()));
    let post = connect(&broker, &file).await;
    let mut processes = Vec::new();
    for index in 0..Service::ALL.len() {
        processes.push(start(index, &broker, &file).await);
    }
    let (orders, bar) = (orders(), ProgressBar::hidden());
    let kill = async {
        for kill in 0..KILLS {
            while bar.position() < ((kill + 1) * ORDERS / (KILLS + 2)) as u64 {
                sleep(Duration::from_millis(10)).await;
            }
            let index = kill % processes.len();
            processes[index].kill().await.expect("the service runs");
            if kill == KILLS / 2 {
                server.kill();
                server.resume().await;
            }
            processes[index] = start(index, &broker, &file).await;
        }
    };
    let (results, ()) = tokio::join!(place_orders(&post, RUN, &orders, &bar), kill);

    // These totals were computed from the file, without the shop.
    let results = results.expect("an answer to each order");
    assert_eq!(results.completed, 6_906);
    assert_eq!(results.rejected.into_values().collect::<Vec<_>>(), [4, 9]);
    let store = &**post.store().expect("a store");
    wait_for_records(store, "email", RUN, ORDERS).await.expect("all e-mails");
    wait_for_records(store, "report", RUN, DAYS).await.expect("all reports");
    let (cents, cds) = (23_936_012, 16_187);
    for (kind, amount) in
        [("payment", cents), ("report", cents), ("reservation", cds), ("shipment", cds)]
    {
        assert_eq!(total(&read(store, kind, RUN).await.expect("records")), amount, "{kind}");
    }
    // These are committed with their replies. An e-mail is not, so a kill can repeat it.
    for kind in ["order", "reservation", "payment", "shipment"] {
        for item in store.items(&ItemQuery::new(kind, usize::MAX)).await.expect("records") {
            let writes = if item.data == "undone" { 2 } else { 1 };
            assert!(item.version <= writes, "{kind} was written again: {item:?}");
        }
    }
    println!("{ORDERS} orders, {KILLS} killed services, 1 killed server");
}

#[tokio::main]
async fn main() {
    match &env::args().collect::<Vec<_>>()[1..] {
        [command, index, broker, store] if command == "serve" => serve(index, broker, store).await,
        _ => timeout(Duration::from_secs(900), each_effect_happens_once()).await.expect("an end"),
    }
}

//! Runs against the mock cluster of librdkafka. The cluster and each consumer have a process of their own.

use std::{env, future::pending, process::Stdio};

use postrider::{StoredStatus, prelude::*, work_queue::TaskQuery};
use rdkafka::{
    ClientConfig, Message, Offset, TopicPartitionList,
    consumer::{Consumer, StreamConsumer},
    mocking::MockCluster,
    producer::{FutureProducer, FutureRecord},
};
use recipes::kafka::{BadRecord, Order, Shipped, consume, produce};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};

const ORDERS: u64 = 50;
const WAIT: Duration = Duration::from_secs(30);

fn config(servers: &str, group: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("group.id", group);
    config.set("session.timeout.ms", "6000");
    config
}

fn spawn(arguments: &[&str]) -> Child {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(arguments).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn cluster() -> anyhow::Result<()> {
    let cluster = MockCluster::new(1)?;
    for topic in ["orders", "shipments"] {
        cluster.create_topic(topic, 1, 1)?;
    }
    println!("{}", cluster.bootstrap_servers());
    pending().await
}

async fn test() -> anyhow::Result<()> {
    let mut cluster = spawn(&["cluster"]);
    let servers =
        BufReader::new(cluster.stdout.take().unwrap()).lines().next_line().await?.unwrap();
    let folder = tempfile::tempdir()?;
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let post = Postrider::open(&url).await?;
    let producer: FutureProducer =
        ClientConfig::new().set("bootstrap.servers", &servers).create()?;
    let orders = (0..ORDERS).map(|number| format!(r#"{{"number":{number}}}"#));
    for payload in orders.chain(["no JSON".to_owned()]) {
        let record = FutureRecord::<(), _>::to("orders").payload(&payload);
        producer.send(record, WAIT).await.map_err(|(error, _)| error)?;
    }
    let observer: StreamConsumer = config(&servers, "shop").create()?;
    let committed = || {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition("orders", 0);
        observer.committed_offsets(partitions, WAIT).unwrap().elements()[0].offset()
    };
    let tasks = async |query| post.tasks().await.unwrap().list(&query).await.unwrap().tasks.len();

    // It starts all the work, and is killed before its first commit.
    let mut consumer = spawn(&["consume", &url, &servers, "3600000"]);
    while tasks(TaskQuery::default()).await == 0 {
        sleep(Duration::from_millis(20)).await;
    }
    consumer.kill().await?;
    assert_eq!(committed(), Offset::Invalid);
    let _consumer = spawn(&["consume", &url, &servers, "100"]);
    while committed() != Offset::Offset(ORDERS as i64 + 1) {
        sleep(Duration::from_millis(100)).await;
    }

    let ship = async |saga: Saga, Order { number }: Order| saga.publish(&Shipped { number }).await;
    let refuse = async |_: BadRecord| Err::<(), _>(HandlerError::invalid("it is no order"));
    let shop = post.service("shop").state(producer).saga_fn(ship).task(refuse).event(produce);
    let shop = shop.subscription("events", |it| it.unordered());
    let report = shop.run_until_idle().await?;
    assert_eq!((report.handled, report.failures.len()), (ORDERS, 1), "{report:?}");
    assert_eq!(tasks(TaskQuery::default().with_status(StoredStatus::Failed)).await, 1);
    let reader: StreamConsumer =
        config(&servers, "test").set("auto.offset.reset", "earliest").create()?;
    assert_eq!(reader.fetch_watermarks("shipments", 0, WAIT)?, (0, ORDERS as i64));
    reader.subscribe(&["shipments"])?;
    let mut numbers = Vec::new();
    for _ in 0..ORDERS {
        numbers.push(
            serde_json::from_slice::<Shipped>(reader.recv().await?.payload().unwrap())?.number,
        );
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..ORDERS));
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [role] if role == "cluster" => cluster().await,
        [role, url, servers, interval] if role == "consume" => {
            let mut config = config(servers, "shop");
            config.set("auto.commit.interval.ms", interval);
            consume(Postrider::open(url).await?, config).await
        }
        _ => timeout(10 * WAIT, test()).await?,
    }
}

//! Each main pattern with only `postrider-patterns` and one transport: builders in place of the client, and traits in place of
//! derives.
//!
//! `cargo run -p builders`

use std::{error::Error, sync::Arc};

use postrider_patterns::{
    Aggregate, CommandBus, Context, Entity, Event, EventBus, HandlerError, Repository, Request,
    RpcClient, RpcServer, Saga, Sagas, Service, Store, Subscription, Task, TaskWithResult,
    WorkQueue, Worker, reexports::postrider_core::Transport, store::InMemoryStore,
};
use postrider_transport_inmemory::InMemory;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Serialize, Deserialize)]
struct Price(String);

impl Request for Price {
    const METHOD: &'static str = "price";
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
struct Pack(String);

impl Task for Pack {
    const TYPE: &'static str = "pack";
}

impl TaskWithResult for Pack {
    type Output = String;
}

#[derive(Serialize, Deserialize)]
struct Charge(u64);

impl Request for Charge {
    const METHOD: &'static str = "charge";
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct Charged(u64);

impl Event for Charged {
    const TYPE: &'static str = "account.charged";
}

#[derive(Default)]
struct Account {
    cents: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Charged;

    fn apply(&mut self, Charged(cents): &Charged) {
        self.cents += cents;
    }
}

async fn charge(accounts: Repository<Account>, id: String, cents: u64) -> Result<(), HandlerError> {
    let record = |account: &mut Entity<Account>| {
        account.record(Charged(cents));
        Ok(())
    };
    accounts.update(&id, record).await
}

async fn quote(saga: Saga, article: String) -> Result<u64, HandlerError> {
    saga.call("shop", &Price(article)).await
}

/// Returns what each pattern has answered.
async fn run() -> Result<Vec<String>, Box<dyn Error>> {
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let (events, accounts) = (EventBus::new(&transport).await?, Repository::<Account>::new(&store));
    let (sender, mut receipts) = mpsc::channel(1);

    let calls = RpcServer::new("shop").method(async |_: Price, _| Ok(250));
    let tasks = Worker::new(Pack::QUEUE)
        .on_result(async |Pack(article), _| Ok(format!("{article} in a box")));
    let repository = accounts.clone();
    let commands = RpcServer::commands("shop").method(move |Charge(cents), context: Context| {
        let accounts = repository.clone();
        async move { charge(accounts, context.command()?.aggregate_id.clone(), cents).await }
    });
    let mail = Subscription::durable("shop", "receipts").on(move |Charged(cents), _| {
        let sender = sender.clone();
        async move { Ok(sender.send(cents).await?) }
    });
    let sagas = Sagas::new(&transport, &store).on("quote", quote);
    let handle = sagas.handle();
    let service = Service::new("shop", &transport).store(&store).rpc(calls).rpc(commands);
    let running =
        service.worker(tasks).subscription(&events, mail).with_sagas(sagas).start().await?;

    let price = RpcClient::new(&transport).await?.call("shop", &Price("tea".into())).await?;
    let queue = WorkQueue::new(&transport).await?;
    let parcel =
        queue.submit_for_result(&Pack("tea".into()), Default::default()).await?.result().await?;
    CommandBus::new(&transport).await?.send("ann", &Charge(price)).await?;
    let balance = accounts.load("ann").await?.cents;
    events.publish(&Charged(price)).await?;
    let receipt = receipts.recv().await.ok_or("the subscription has ended")?;
    let quoted: u64 = handle.get().await?.run("quote", "quote-1", &"tea").await?;
    running.stop().await;

    Ok(vec![
        format!("call: {price}"),
        format!("task: {parcel}"),
        format!("command and entity: {balance}"),
        format!("event: {receipt}"),
        format!("saga: {quoted}"),
    ])
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    println!("{}", run().await?.join("\n"));
    Ok(())
}

#[tokio::test]
async fn each_pattern_answers() {
    let expected =
        ["call: 250", "task: tea in a box", "command and entity: 250", "event: 250", "saga: 250"];
    assert_eq!(run().await.unwrap(), expected);
}

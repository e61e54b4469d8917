//! Postrider's sender and worker, with default options.

use postrider::{Aggregate, Entity, Recorded, ViewRow, prelude::*};
use serde::{Deserialize, Serialize};
use sqlx::{
    postgres::{PgConnectOptions, PgPoolOptions},
    sqlite::SqlitePoolOptions,
};

use super::timing::{
    IN_TRANSACTION, REACHED, SIGNAL, WAITING, Worker, between, is_worker, mark, now, rest, serve,
};
use crate::{
    Args,
    workloads::{self, Run},
};

/// The mark before the step that is a task.
const BEGAN: &str = "began";

// Each message has the number of its sample.

#[derive(Serialize, Deserialize, Task)]
#[task("mail")]
struct Mail(u64);

#[derive(Serialize, Deserialize, Command)]
#[command("ping")]
struct Ping(u64);

#[derive(Serialize, Deserialize, Event)]
#[event("order.shipped")]
struct Shipped(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("approval")]
struct Approval(u64);

#[derive(Serialize, Deserialize, Signal)]
#[signal("approve")]
struct Approve(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("parcel")]
struct Parcel(u64);

#[derive(Serialize, Deserialize, Task)]
#[task("pack")]
struct Pack(u64);

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", kept)]
struct Book(u64);

#[derive(Serialize, Deserialize, Event)]
#[event("account.booked")]
struct Booked(u64);

#[derive(Default)]
struct Account;

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, _: &Booked) {}
}

#[derive(Serialize, Deserialize)]
struct Statement {
    number: u64,
}

impl ViewRow for Statement {
    const NAME: &'static str = "statements";
    type Entity = Account;

    fn project(_: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        Some(Self { number: booked.event.0 })
    }
}

/// The whole work of a handler or a step.
fn reach(number: u64) -> Result<(), HandlerError> {
    mark(REACHED, number);
    Ok(())
}

fn book(account: &mut Entity<Account>, command: &Book) -> Result<(), HandlerError> {
    account.record(Booked(command.0));
    reach(command.0)
}

async fn last_step(saga: &Saga, number: u64) -> Result<(), HandlerError> {
    saga.run("reach", move |_| async move { reach(number) }).await
}

async fn order(saga: Saga, Order(number): Order) -> Result<(), HandlerError> {
    last_step(&saga, number).await
}

async fn approval(saga: Saga, Approval(number): Approval) -> Result<(), HandlerError> {
    mark(WAITING, number);
    let (Approve(number), _) = saga.receive().await;
    last_step(&saga, number).await
}

async fn parcel(saga: Saga, Parcel(number): Parcel) -> Result<(), HandlerError> {
    // After a rest in the sender, the task would always begin at the poll that has found the saga.
    saga.run("rest", move |_| async move {
        rest(number).await;
        Ok(())
    })
    .await?;
    mark(BEGAN, number);
    saga.task(&Pack(number)).await?;
    last_step(&saga, number).await
}

pub(crate) async fn run(run: &Run, args: &Args) -> workloads::Result {
    let broker = args.broker.as_ref().unwrap_or(&run.url);
    let connect = async || Postrider::connect_with_store(broker, &run.url).await;
    if is_worker() {
        return work(&connect().await?).await;
    }
    // The worker creates the tables and the queues.
    let mut worker = Worker::start(run).await?;
    let post = connect().await?;
    messages(&mut worker, &post).await?;
    sagas(&mut worker, &post).await?;
    entities(&mut worker, &post).await?;
    transactions(&mut worker, &post, &run.url, args.pooled).await?;
    task_steps(&mut worker, &post).await
}

async fn work(post: &Postrider) -> workloads::Result {
    let service = post
        .service("worker")
        .task(async |Mail(number): Mail| reach(number))
        .command(async |Ping(number): Ping| reach(number))
        .event(async |Shipped(number): Shipped| reach(number))
        .saga_fn(order)
        .saga_fn(approval)
        .saga_fn(parcel)
        .decide(book)
        .rows::<Statement>();
    let _service = service.start().await?;
    serve().await
}

async fn messages(worker: &mut Worker, post: &Postrider) -> workloads::Result {
    let task = async |worker: &mut Worker, number| {
        worker.time(number, async || Ok(post.submit(&Mail(number)).await.map(drop)?)).await
    };
    worker.measure("task", task).await?;
    let command = async |worker: &mut Worker, number| {
        worker.time(number, async || Ok(post.send("server", &Ping(number)).await?)).await
    };
    worker.measure("command", command).await?;
    let event = async |worker: &mut Worker, number| {
        let commit =
            async || Ok(post.commit(post.publish_on_commit(&Shipped(number)).await?).await?);
        worker.time(number, commit).await
    };
    worker.measure("event through the outbox", event).await
}

async fn sagas(worker: &mut Worker, post: &Postrider) -> workloads::Result {
    let start = async |worker: &mut Worker, number: u64| {
        let saga = post.saga(number.to_string());
        worker.time(number, async || Ok(saga.start(&Order(number)).await.map(drop)?)).await
    };
    worker.measure("start of a saga", start).await?;
    let signal = async |worker: &mut Worker, number: u64| {
        let saga = post.saga(number.to_string());
        saga.start(&Approval(number)).await?;
        worker.wait_for(WAITING, number).await?;
        worker.time(number, async || Ok(saga.signal(&Approve(number)).await?)).await
    };
    worker.measure(SIGNAL, signal).await
}

async fn entities(worker: &mut Worker, post: &Postrider) -> workloads::Result {
    let kept = async |worker: &mut Worker, number: u64| {
        let id = number.to_string();
        worker.time(number, async || Ok(post.send_kept(&id, &Book(number)).await.map(drop)?)).await
    };
    worker.measure("kept command", kept).await?;
    let (accounts, statements) = (post.entities::<Account>()?, post.rows::<Statement>()?);
    let row = async |_: &mut Worker, number: u64| {
        let mut account = Entity::<Account>::new(number.to_string());
        account.record(Booked(number));
        rest(number).await;
        let began = now();
        accounts.save(&mut account).await?;
        // It waits for the projection.
        if !statements.list("", 1_000).await?.iter().any(|(_, row)| row.number == number) {
            return Err("the list lacks the new row".into());
        }
        between(began, now())
    };
    worker.measure("row in a list", row).await
}

async fn transactions(
    worker: &mut Worker,
    post: &Postrider,
    url: &str,
    is_pooled: bool,
) -> workloads::Result {
    if url.starts_with("sqlite:") {
        let pool = SqlitePoolOptions::new().max_connections(1).connect(url).await?;
        let submit = async |number| {
            let mut transaction = pool.begin_with("begin immediate").await?;
            post.in_transaction(&mut transaction).submit(&Mail(number)).await?;
            Ok(transaction.commit().await?)
        };
        let sample = async |worker: &mut Worker, number| {
            worker.time(number, async || submit(number).await).await
        };
        return worker.measure(IN_TRANSACTION, sample).await;
    }
    let mut options = url.parse::<PgConnectOptions>()?;
    if is_pooled {
        // PgBouncer refuses this parameter, and before 1.21 it loses named statements.
        options = options.extra_float_digits(None).statement_cache_capacity(0);
    }
    // As River's pool.
    let pool = PgPoolOptions::new().test_before_acquire(false).connect_with(options).await?;
    let submit = async |number| {
        let mut transaction = pool.begin().await?;
        post.in_transaction(&mut transaction).submit(&Mail(number)).await?;
        Ok(transaction.commit().await?)
    };
    let sample = async |worker: &mut Worker, number| {
        worker.time(number, async || submit(number).await).await
    };
    worker.measure(IN_TRANSACTION, sample).await
}

/// The last row, because the sender needs a service for the handler of the task.
async fn task_steps(worker: &mut Worker, post: &Postrider) -> workloads::Result {
    let pack = async |_: Pack| Ok::<_, HandlerError>(());
    let _service = post.service("packer").task(pack).start().await?;
    let step = async |worker: &mut Worker, number: u64| {
        post.saga(number.to_string()).start(&Parcel(number)).await?;
        let began = worker.wait_for(BEGAN, number).await?;
        between(began, worker.wait_for(REACHED, number).await?)
    };
    worker.measure("task as a step", step).await
}

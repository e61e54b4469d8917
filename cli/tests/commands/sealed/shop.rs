//! A service that passes one field through all patterns.

use std::sync::Mutex;

use postrider::{
    Aggregate, Batch, Incoming, Outgoing, Projection, Recorded, Repository, RunningService,
    StreamReceiver, StreamSender,
    config::{Config, ConfigPublisher},
    core::{Address, Envelope, Message, PublisherExt, PublisherOptions},
    prelude::*,
    routing::{Condition, Route, Router, Rule},
    saga::{SagaStatus, SagaStuck},
    sealed::Sealed,
    with_state,
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::{Value, json};

pub(super) const MARKER: &str = "ann-4711@example.org";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Field {
    Sealed(Sealed<String>),
    Plain(String),
}

/// The events about stuck sagas.
#[derive(Clone, Default)]
pub(super) struct Stuck(pub(super) std::sync::Arc<Mutex<Vec<String>>>);

macro_rules! messages {
    ($($name:ident: $derive:ident #[$attribute:meta];)*) => {$(
        #[derive(Serialize, Deserialize, $derive)]
        #[$attribute]
        struct $name { to: Field }
    )*};
}

messages! {
    Retried: Task #[task("retried", output = Field, stored)];
    Failing: Task #[task("failing", stored)];
    Batched: Task #[task("batched", stored)];
    Changed: Event #[event("changed")];
    Echo: Request #[request("echo", service = "shop", reply = Field, idempotent)];
    Refused: Request #[request("refused", service = "shop")];
    Rename: Command #[command("rename", reply = Field)];
    Find: Query #[query("find", reply = Field)];
    Child: Saga #[saga("child", output = Field)];
    Order: Saga #[saga("order")];
    Approve: Signal #[signal("approve", reply = Field)];
}

/// The senders have a text where the handlers of this task and of the next request expect a number.
#[derive(Serialize, Deserialize, Task)]
#[task("counted", stored)]
struct Counted {
    to: u32,
}

#[derive(Serialize, Deserialize, Request)]
#[request("count", service = "shop")]
struct Count {
    to: u32,
}

#[derive(Serialize, Deserialize, Task)]
#[task("counted", stored)]
struct Mistyped {
    to: Value,
}

#[derive(Default)]
struct Customer;

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = Changed;

    fn apply(&mut self, _: &Changed) {}
}

/// Fails unless the field has the marker.
async fn read(post: Postrider, field: Field) -> Result<Field, HandlerError> {
    let text = match &field {
        Field::Sealed(sealed) => post.unseal(sealed).await?.expect("a key"),
        Field::Plain(text) => text.clone(),
    };
    assert!(text == MARKER, "another text");
    Ok(field)
}

async fn retried(post: Postrider, task: Retried, context: Context) -> Result<Field, HandlerError> {
    context.save_checkpoint(&task.to).await?;
    if context.attempt() == 1 {
        return Err(HandlerError::transient("later").with_retry_after(Duration::from_millis(10)));
    }
    read(post, task.to).await
}

async fn order(saga: Saga, Order { to }: Order) -> Result<(), HandlerError> {
    saga.set_status(&to);
    let to = saga.request(&Echo { to: to.clone() }).undo(&Refused { to }).await?;
    let to = saga.child(&Child { to }).await?;
    let to = saga.task(&Retried { to }).await?;
    saga.publish(&Changed { to: to.clone() }).await?;
    let (Approve { to: approved }, reply) = saga.receive().await;
    reply.send(approved);
    saga.step("read", read, to).await?;
    Err(HandlerError::rejected("NO_STOCK", "sold out"))
}

async fn project(
    post: Postrider,
    events: Vec<Recorded<Changed>>,
    checkpoint: Changes,
) -> Result<(), HandlerError> {
    let row = View::new("customers", post.store()?).put("7", &events[0].event.to)?;
    Ok(post.commit(checkpoint.item(row)).await?)
}

async fn receive(mut incoming: Incoming, _: Context) -> Result<(), HandlerError> {
    tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
    Ok(())
}

pub(super) async fn start(post: &Postrider, stuck: &Stuck) -> RunningService {
    let router = Router::new("routed").rule(Rule::new(
        "all",
        Condition::is_type("batched"),
        [Route::queue("batched")],
    ));
    let projection =
        Projection::new("customers", post.store().unwrap()).on(with_state(post, project));
    post.service("shop")
        .state(stuck.clone())
        .task(retried)
        .task(async |_: Failing| Err::<(), _>(HandlerError::invalid("never")))
        .task(async |_: Counted| Ok::<_, HandlerError>(()))
        .batch(BatchLimits::new(10, Duration::from_millis(10)), async |_: Batch<Batched>| {
            Ok::<_, HandlerError>(())
        })
        .event(async |post: Postrider, it: Changed| read(post, it.to).await.map(drop))
        .subscription("events", |it| it.unordered())
        .event(async |State(stuck): State<Stuck>, it: SagaStuck| {
            stuck.0.lock().unwrap().push(it.problem);
            Ok::<_, HandlerError>(())
        })
        .method(async |post: Postrider, it: Echo| read(post, it.to).await)
        .method(async |_: Refused| Err::<(), _>(HandlerError::rejected("LOCKED", "locked")))
        .method(async |_: Count| Ok::<_, HandlerError>(()))
        .command(async |post: Postrider, it: Rename| read(post, it.to).await)
        .query(async |post: Postrider, it: Find| read(post, it.to).await)
        .saga_fn(async |saga: Saga, it: Child| saga.step("read", read, it.to).await)
        .saga_fn(order)
        .configure(|service| service.router(router).projection(projection))
        .configure(|service| service.receiver(StreamReceiver::new("files").on(receive)))
        .start()
        .await
        .unwrap()
}

/// Returns the IDs of the stored tasks, and the errors that the client has received.
pub(super) async fn send(post: &Postrider, field: &Field) -> (Vec<String>, String) {
    let to = || field.clone();
    let store = post.store().unwrap();
    post.call(&Echo { to: to() }).await.unwrap();
    post.send("7", &Rename { to: to() }).await.unwrap();
    post.ask(&Find { to: to() }).await.unwrap();
    post.publish(&Changed { to: to() }).await.unwrap();
    post.commit(post.publish_on_commit(&Changed { to: to() }).await.unwrap()).await.unwrap();
    let daily = Schedule::every("daily", Duration::from_secs(86_400));
    post.set_schedule(daily, &Batched { to: to() }).await.unwrap();

    let retried = post.submit(&Retried { to: to() }).await.unwrap();
    let failing = post.submit(&Failing { to: to() }).await.unwrap();
    let text =
        Mistyped { to: if let Field::Plain(text) = field { json!(text) } else { json!(field) } };
    let mistyped = post.submit(&text).await.unwrap();
    let later = SubmitOptions::default().with_delay(Duration::from_secs(3_600));
    let batched = post.submit_with(&Batched { to: to() }, later).await.unwrap();
    let _seen_below = post.replace(&batched, &Batched { to: to() }).await.unwrap();
    let _seen_below = post.run_now(&batched).await.unwrap();
    post.result(&retried).await.unwrap();
    assert_eq!(post.wait(&batched).await.unwrap().status, StoredStatus::Done);
    assert_eq!(post.wait(&failing).await.unwrap().status, StoredStatus::Failed);
    let rpc = post.rpc_client().await.unwrap();
    let refusal = rpc
        .call_named::<_, IgnoredAny>("shop", "count", &text, CallOptions::default())
        .await
        .unwrap_err();
    let failure = post.wait(&mistyped).await.unwrap().error.unwrap();

    let body = serde_json::to_vec(&json!({ "to": field })).unwrap();
    let message = Message::new(body.clone()).with_type("batched");
    let publisher = post.transport().publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(Envelope::new(Address::queue("routed"), message)).await.unwrap();
    StreamSender::new(post.transport())
        .await
        .unwrap()
        .send("files", Outgoing::reader(std::io::Cursor::new(body)))
        .await
        .unwrap();
    ConfigPublisher::new(post.transport(), "shop", "contact")
        .await
        .unwrap()
        .publish(field)
        .await
        .unwrap();
    Config::<Field>::builder("shop", "contact").start(post.transport()).await.unwrap();

    let customers = Repository::<Customer>::new(store);
    let record = |it: &mut postrider::Entity<Customer>| {
        it.record(Changed { to: to() });
        Ok::<_, HandlerError>(())
    };
    customers.update("7", record).await.unwrap();
    let view = View::<Field>::new("customers", store);
    eventually_async(async || view.get("7").await.unwrap(), Option::is_some).await;

    let saga = post.saga("order-7");
    saga.start(&Order { to: to() }).await.unwrap();
    saga.ask(&Approve { to: to() }).await.unwrap();
    eventually_async(async || saga.status().await.unwrap().status, |it| *it == SagaStatus::Stuck)
        .await;
    let stuck = saga.result().await.unwrap_err();

    let ids =
        vec![retried.to_string(), failing.to_string(), mistyped.to_string(), batched.to_string()];
    (ids, format!("{refusal:?}\n{failure:?}\n{stuck:?}"))
}

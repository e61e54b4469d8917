//! Compares the client `Postrider` with the builders, and Protobuf with the codecs:
//!
//! `cargo run --release -p postrider-benches --bin overhead`
//!
//! It uses the in-memory broker and one thread, so that neither a server nor the scheduler hides a difference.

use std::sync::Arc;

use postrider::{
    Codec, Defaults, EventBus, RpcClient, RpcServer, RunningService, Service, Subscription,
    WorkQueue, Worker,
    codec::{Encoded, Protobuf},
    core::Env,
    prelude::*,
    with_state,
};
use postrider_benches::rounds::{Comparison, Metric, Target};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

const ROUNDS: usize = 101;
const MESSAGES: u32 = 2_000;
const PATTERNS: [&str; 3] = ["tasks per second", "events per second", "calls per second"];

type Result<T, E = HandlerError> = std::result::Result<T, E>;

#[derive(Clone, prost::Message, Serialize, Deserialize, Task, Event, Request)]
#[task("order")]
#[event("order")]
#[request("order", service = "shop", reply = Self)]
struct Order {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(string, tag = "2")]
    note: String,
    #[prost(uint32, repeated, tag = "3")]
    cents: Vec<u32>,
}

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("order")]
#[event("order")]
#[request("order", service = "shop", reply = Self)]
struct ProtobufOrder(#[serde(with = "Encoded::<Protobuf>")] Order);

struct Candidate<M> {
    message: M,
    post: Postrider,
    /// Set if it does without the methods of `post`.
    clients: Option<(WorkQueue, EventBus, RpcClient)>,
    handled: Arc<Semaphore>,
    _service: RunningService,
}

async fn count<M>(State(handled): State<Arc<Semaphore>>, _: M) -> Result<()> {
    handled.add_permits(1);
    Ok(())
}

async fn echo<M>(request: M) -> Result<M> {
    Ok(request)
}

impl<M: Task + Event + Request<Reply = M>> Candidate<M> {
    async fn with_client(message: M, codec: Codec) -> Result<Self> {
        let post = Postrider::new(
            &Defaults::new().codec(codec).on(&postrider::connect("memory://").await?),
        );
        let handled = Arc::new(Semaphore::new(0));
        let service = post.service("shop").state(Arc::clone(&handled));
        let _service = service.task(count::<M>).event(count::<M>).method(echo::<M>).start().await?;
        Ok(Self { message, post, clients: None, handled, _service })
    }

    async fn with_builders(message: M) -> Result<Self> {
        let (transport, handled) =
            (&postrider::connect("memory://").await?, Arc::new(Semaphore::new(0)));
        let bus = EventBus::new(transport).await?;
        let counting = || with_state(&handled, |handled, it: M, _| count(State(handled), it));
        let service = Service::new("shop", transport)
            .worker(Worker::new("order").on(counting()))
            .subscription(&bus, Subscription::durable("shop", "events").on(counting()))
            .rpc(RpcServer::new("shop").method(|it: M, _| echo(it)));
        let clients =
            Some((WorkQueue::new(transport).await?, bus, RpcClient::new(transport).await?));
        Ok(Self {
            message,
            post: Postrider::new(transport),
            clients,
            handled,
            _service: service.start().await?,
        })
    }

    async fn rates(&self) -> Result<Vec<f64>> {
        let Self { message, post, .. } = self;
        Ok(match &self.clients {
            None => vec![
                self.rate(MESSAGES, || post.submit(message)).await?,
                self.rate(MESSAGES, || post.publish(message)).await?,
                self.rate(0, || post.call(message)).await?,
            ],
            Some((queue, bus, client)) => vec![
                self.rate(MESSAGES, || queue.submit(message)).await?,
                self.rate(MESSAGES, || bus.publish(message)).await?,
                self.rate(0, || client.call("shop", message)).await?,
            ],
        })
    }

    async fn rate<T, E: Into<HandlerError>, F: Future<Output = Result<T, E>>>(
        &self,
        counted: u32,
        send: impl Fn() -> F,
    ) -> Result<f64> {
        let start = Env::system().now();
        for _ in 0..MESSAGES {
            send().await.map_err(Into::into)?;
        }
        self.handled.acquire_many(counted).await?.forget();
        Ok(f64::from(MESSAGES) / (Env::system().now() - start).as_secs_f64())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let order = Order { number: 7_000_000, note: "x".repeat(200), cents: vec![1_250; 10] };
    let client = Candidate::with_client(order.clone(), Codec::default()).await?;
    let json = Candidate::with_client(order.clone(), Codec::Json).await?;
    let protobuf = Candidate::with_client(ProtobufOrder(order.clone()), Codec::default()).await?;
    let metrics = || PATTERNS.map(|name| Metric::new(name, 0)).into();
    let mut clients = Comparison::new("clients", metrics(), ["Postrider", "builders"])
        .with_targets(PATTERNS.map(|name| Target::at_least("builders", name, 0.98)));
    let mut encodings =
        Comparison::new("encodings", metrics(), ["Protobuf", "JSON", "MessagePack"])
            .with_targets(PATTERNS.map(|name| Target::at_least("JSON", name, 1.0)));
    for round in 0..ROUNDS {
        // New ones, because a lucky place in memory would favour one of them in all rounds.
        let client = Candidate::with_client(order.clone(), Codec::default()).await?;
        let builders = Candidate::with_builders(order.clone()).await?;
        for index in [round % 2, 1 - round % 2] {
            clients.record(index, [&client, &builders][index].rates().await?);
        }
    }
    for _ in 0..ROUNDS {
        encodings.record(0, protobuf.rates().await?);
        encodings.record(1, json.rates().await?);
        encodings.record(2, client.rates().await?);
    }
    println!("{ROUNDS} interleaved rounds of {MESSAGES} messages\n\n{clients}\n{encodings}");
    Ok(())
}

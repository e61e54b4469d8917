//! Background tasks, events, remote calls and sagas for Rust services on Tokio.
//!
//! Postrider runs in one SQLite file, over PostgreSQL, RabbitMQ or NATS, or in memory. A URL selects the broker, and the rest
//! of your code stays the same.
//!
//! Messages are your own types, and handlers are async functions. The client [`Postrider`] sends the messages, and builds the
//! [service](Postrider::service) that handles them. The examples also use the crates `serde`, `tokio` and `anyhow`.
//!
//! # Run a task in the background
//!
//! A task waits in a queue until one worker has handled it. If its handler fails, the task is retried.
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Task)]
//! #[task("resize")]
//! struct Resize { photo: u64 }
//!
//! async fn resize(task: Resize) -> anyhow::Result<()> {
//!     println!("resizing {}", task.photo);
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let post = Postrider::connect("memory://").await?;
//!     let _service = post.service("photos").task(resize).start().await?;
//!     post.submit(&Resize { photo: 7 }).await?;
//!     Ok(())
//! }
//! ```
//!
//! [`submit`](Postrider::submit) returns when the broker has stored the task, so this program may end before the handler runs.
//! A real service ends its `main` with [`run_until_signal`](app::ServiceBuilder::run_until_signal) in place of `start`. The
//! sender and the service are often separate programs that share the type of the message.
//!
//! # Publish an event
//!
//! Each service that subscribes to an event receives its own copy. The instances of one service share that copy.
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("order.created")]
//! struct OrderCreated { order: u64 }
//!
//! async fn invoice(event: OrderCreated) -> anyhow::Result<()> {
//!     println!("invoicing {}", event.order);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _billing = post.service("billing").event(invoice).start().await?;
//! post.publish(&OrderCreated { order: 7 }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Call a service
//!
//! A call waits for the reply of the handler, or for its error.
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Request)]
//! #[request("greet", service = "greeter", reply = String)]
//! struct Greet { name: String }
//!
//! async fn greet(request: Greet) -> Result<String, HandlerError> {
//!     Ok(format!("Hello, {}!", request.name))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::connect("memory://").await?;
//! let _greeter = post.service("greeter").method(greet).start().await?;
//! assert_eq!(post.call(&Greet { name: "Ada".into() }).await?, "Hello, Ada!");
//! # Ok(())
//! # }
//! ```
//!
//! # Run a saga
//!
//! A saga is a function whose steps are recorded in a store, so that it continues after a crash. If it fails, its finished
//! steps are undone.
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Request)]
//! #[request("charge", service = "payments")]
//! struct Charge(u64);
//!
//! #[derive(Serialize, Deserialize, Request)]
//! #[request("refund", service = "payments")]
//! struct Refund(u64);
//!
//! #[derive(Serialize, Deserialize, Request)]
//! #[request("ship", service = "shipping", reply = String)]
//! struct Ship(u64);
//!
//! #[derive(Serialize, Deserialize, Saga)]
//! #[saga("take_order", output = String)]
//! struct TakeOrder(u64);
//!
//! async fn take_order(saga: Saga, TakeOrder(order): TakeOrder) -> Result<String, HandlerError> {
//!     saga.request(&Charge(order)).undo(&Refund(order)).await?;
//!     saga.request(&Ship(order)).await // If this fails, the charge is refunded.
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let post = Postrider::open("memory:").await?;
//! let _shop = post
//!     .service("shop")
//!     .saga_fn(take_order)
//!     // These usually run in other programs.
//!     .method(async |_: Charge| anyhow::Ok(()))
//!     .method(async |_: Refund| anyhow::Ok(()))
//!     .method(async |_: Ship| anyhow::Ok("DHL-77".to_owned()))
//!     .start()
//!     .await?;
//!
//! let tracking = post.saga("order-7").run(&TakeOrder(7)).await?;
//! assert_eq!(tracking, "DHL-77");
//! # Ok(())
//! # }
//! ```
//!
//! # Handlers and state
//!
//! A [handler](app::Handler) takes its message, and in any order the other arguments that it needs:
//!
//! | argument | value |
//! |---|---|
//! | [`State<S>`](app::State) | a clone of the service's state, such as a database pool |
//! | [`Postrider`] | the client, to send further messages in the same trace |
//! | [`Context`] | the attempt, the headers and the cancellation of the message |
//!
//! ```
//! use postrider::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize, Task)]
//! #[task("send_email")]
//! struct SendEmail { to: String }
//!
//! #[derive(Serialize, Deserialize, Event)]
//! #[event("email.sent")]
//! struct EmailSent { to: String }
//!
//! #[derive(Clone)]
//! struct Mailer { from: String }
//!
//! async fn send_email(
//!     State(mailer): State<Mailer>,
//!     post: Postrider,
//!     email: SendEmail,
//! ) -> anyhow::Result<()> {
//!     println!("from {} to {}", mailer.from, email.to);
//!     post.publish(&EmailSent { to: email.to }).await?;
//!     Ok(())
//! }
//!
//! async fn serve(post: &Postrider, mailer: Mailer) -> anyhow::Result<()> {
//!     // Set the state before you add the handlers that take it.
//!     post.service("mail").state(mailer).task(send_email).run_until_signal().await?;
//!     Ok(())
//! }
//! ```
//!
//! A handler returns any error, or a [`HandlerError`], whose [class](ErrorClass) decides whether it is retried. A task or event
//! that fails its last attempt moves to a [dead-letter queue](dead_letters).
//!
//! Messages are delivered at least once, so a handler can run twice, for example after a crash. Make it safe to repeat, or use
//! [`commit_reply`](Postrider::commit_reply) to commit its changes once.
//!
//! # Choose a broker and a store
//!
//! The *broker* carries messages. The *store* is a database for sagas, schedules, limits, stored tasks, event sourcing and the
//! outbox. Plain tasks, events and calls need no store.
//!
//! | URL | broker | store | choose it for |
//! |---|---|---|---|
//! | `memory://` for a broker, `memory:` for a store or both | yes | yes | tests |
//! | `sqlite:shop.db` | yes | yes | the processes of one machine, without a server |
//! | `postgres://user:password@host/database` | yes | yes | several machines, with one server for messages and data |
//! | `amqp://user:password@host/vhost`, or `amqp10://…` | yes | no | many messages or calls, on RabbitMQ |
//! | `nats://user:password@host` | yes | no | a site that runs NATS |
//!
//! - [`Postrider::open`] uses one database as both the broker and the store. Start with this, on SQLite or PostgreSQL.
//! - [`Postrider::connect_with_store`] takes a URL for each, such as RabbitMQ with PostgreSQL.
//! - [`Postrider::connect`] takes only a broker.
//!
//! [`connect()`] and [`store()`] describe the URLs. All patterns run on RabbitMQ 4, NATS, PostgreSQL, SQLite and in memory.
//! Other AMQP 1.0 brokers support no replies, and patterns that need to manage queues do not start there.
//!
//! # Where to go next
//!
//! [`Postrider`] lists what a program can send, and [`ServiceBuilder`](app::ServiceBuilder) what it can handle. The [`prelude`]
//! has the derives. Each pattern has a module, with the builders for its further options:
//!
//! | to | see |
//! |---|---|
//! | delay, limit, batch or cancel tasks, or read their results | [`work_queue`] |
//! | subscribe to events, also in order | [`pubsub`] |
//! | set the timeout of a call, stream its reply, or ask several services | [`rpc`] |
//! | write workflows with undos, timers and signals | [`saga`] |
//! | run work at fixed times | [`schedule`] |
//! | send a message only if a transaction commits | [`outbox`] |
//! | send commands and queries | [`cqrs`] |
//! | store entities as events | [`event_sourcing`] |
//! | route, split and aggregate messages | `routing`, with that feature |
//! | send large payloads | `streaming`, with that feature |
//! | find live instances, or change their settings | [`discovery`], [`config`] |
//! | report health, and shut down gracefully | [`service`] |
//! | set retries, or wrap handlers | [`consumer`], [`middleware`] |
//! | inspect and redrive failed messages | [`dead_letters`] |
//! | change the fields or the name of a message | [`version`] |
//! | read messages of Celery, NestJS or MassTransit | [`decoder`] |
//!
//! The manual, in the folder `docs` of the repository, has a tutorial and the guides for production.
//!
//! # Feature flags
//!
//! Only `inmemory` is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `inmemory` | a broker inside the process: `memory://` |
//! | `sqlite` | an SQLite file as a broker and as a store: `sqlite:` |
//! | `postgres` | PostgreSQL 15 or later as a broker and as a store: `postgres://` |
//! | `amqp091` | RabbitMQ over AMQP 0.9.1: `amqp://` |
//! | `amqp10` | RabbitMQ 4 and other brokers over AMQP 1.0: `amqp10://` |
//! | `nats` | NATS 2.12 or later with JetStream, also with TLS: `nats://` |
//! | `tls` | TLS for the enabled AMQP and PostgreSQL features: `amqps://`, `amqp10s://`, `postgres://…?sslmode=verify-full` |
//! | `sqlx09-postgres` | `Postrider::in_transaction` for PostgreSQL transactions of sqlx 0.9. Enables `postgres` |
//! | `sqlx09-sqlite` | `Postrider::in_transaction` for SQLite transactions of sqlx 0.9. Enables `sqlite` |
//! | `diesel-async010-postgres` | `Postrider::in_transaction` for PostgreSQL transactions of diesel-async 0.10. Enables `postgres` |
//! | `axum08` | routes of axum 0.8 that take the client and return a [`HandlerError`] |
//! | `routing` | routers, splitters, aggregators and partitions |
//! | `streaming` | large payloads in chunks |
//! | `cron` | schedules with cron expressions and time zones |
//! | `admin` | the HTTP endpoint of a [`Service`], for health, readiness and metrics. Also records the metrics |
//! | `metrics` | metrics of all patterns, through the crate `metrics` |
//! | `opentelemetry` | traces that continue across messages, through `tracing-opentelemetry` |
//! | `schemars` | JSON Schemas in the AsyncAPI document of a service |
//! | `protobuf` | Protocol Buffers as an encoding, for messages of `prost` |
//! | `sealed` | fields that are encrypted under a key for each person, which can be erased |
//!
//! A program can also depend on `postrider-patterns` and one transport crate, without this one, as the example `builders` does.

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod app;
mod connect;
#[cfg(any(feature = "nats", feature = "postgres"))]
mod connect_other;
mod open;
pub mod prelude;

#[cfg(feature = "postgres")]
pub use postrider_store_postgres as postgres;
#[cfg(feature = "sqlite")]
pub use postrider_store_sqlite as sqlite;
#[cfg(feature = "amqp10")]
pub use postrider_transport_amqp10 as amqp10;
#[cfg(feature = "amqp091")]
pub use postrider_transport_amqp091 as amqp091;
#[cfg(feature = "inmemory")]
pub use postrider_transport_inmemory as inmemory;
#[cfg(feature = "nats")]
pub use postrider_transport_nats as nats;
#[cfg(feature = "postgres")]
pub use postrider_transport_postgres as transport_postgres;
#[cfg(feature = "sqlite")]
pub use postrider_transport_sqlite as transport_sqlite;

#[cfg(any(feature = "sqlx09-postgres", feature = "sqlx09-sqlite"))]
pub use self::app::SqlProjection;

#[cfg(feature = "postgres")]
pub use self::open::store_with;
pub use self::{
    app::Postrider,
    connect::{connect, connect_with},
    open::store,
};
#[cfg(any(feature = "amqp091", feature = "amqp10"))]
pub use postrider_amqp::delay::topology as delay_topology;
pub use postrider_core as core;
pub use postrider_core::options::{Credentials, Options, Tls};
pub use postrider_core::{Error, ErrorKind, Result, Transport};
pub use postrider_patterns::event_sourcing::{
    Aggregate, Entity, Index, Indexes, Repository, RowKey, Rows, Unique, ViewRow,
};
pub use postrider_patterns::saga::{Saga, Sagas};
pub use postrider_patterns::schedule::{Schedule, Scheduler, Schedules, Tick};
pub use postrider_patterns::{Batch, BatchLimits, Earlier, encoded};
pub use postrider_patterns::{
    CallOptions, CancelOutcome, ChangeOutcome, Changes, Codec, Context, DeadLetters, Defaults,
    ErrorClass, Event, EventBus, HandlerError, Limit, Middleware, Naming, Next, OutboxRelay, Page,
    Projection, PublishError, QueryCache, Recorded, Request, RetryPolicy, RpcClient, RpcError,
    RpcServer, Running, RunningService, Service, Store, StoredStatus, StreamError, SubmitOptions,
    Subscription, Task, TaskHandle, TaskInfo, TaskWithResult, Tasks, View, WorkQueue, Worker,
    with_state,
};
#[doc(inline)]
pub use postrider_patterns::{
    codec, config, consumer, cqrs, dead_letters, decoder, discovery, error, event_sourcing,
    idempotency, message, middleware, operations, outbox, pubsub, reexports, rpc, saga, schedule,
    service, store, version, work_queue,
};

#[cfg(feature = "sealed")]
#[doc(inline)]
pub use postrider_patterns::sealed;

#[cfg(feature = "routing")]
#[doc(inline)]
pub use postrider_patterns::routing;
#[cfg(feature = "streaming")]
#[doc(inline)]
pub use postrider_patterns::streaming;
#[cfg(feature = "streaming")]
pub use postrider_patterns::{Incoming, Outgoing, StreamReceiver, StreamSender};

//! Message routing with the Enterprise Integration Patterns.
//!
//! | pattern | type |
//! |---|---|
//! | content-based router, recipient list, fan-out, message filter, wire tap | [`Router`] |
//! | dynamic router | [`Router::controlled`], [`ChangeRules`] |
//! | splitter, aggregator | [`Splitter`], [`Aggregator`] |
//! | fan-in | [`InputQueues`] with several queues |
//! | partitions | [`Partitioner`], [`Route::partition`] |
//!
//! They acknowledge a message after the broker has stored everything that was sent for it. After a failure, messages
//! may be sent again with the same IDs. Messages that cannot be sent are retried and then dead-lettered. Routing by key
//! or headers is cheaper in the broker: see [`Exchange::topic`](postrider_core::Exchange::topic) and
//! [`Exchange::headers`](postrider_core::Exchange::headers).
//!
//! # Example: route large orders to a queue of their own
//!
//! Add a router, a splitter or an aggregator to a service with `configure`:
//!
//! ```
//! use postrider::{prelude::*, routing::{Condition, Field, Otherwise, Route, Router, Rule}};
//!
//! fn orders(post: &Postrider) -> ServiceBuilder {
//!     let large = Condition::at_least(Field::body("order.total"), 100);
//!     let router = Router::new("orders")
//!         .rule(Rule::new("large", large, [Route::queue("large")]))
//!         .otherwise(Otherwise::Send(vec![Route::queue("small")]));
//!     post.service("orders").configure(|service| service.router(router))
//! }
//! ```
//!
//! # Example: the same router without a service
//!
//! ```
//! use std::time::Duration;
//! use postrider::{
//!     core::{
//!         Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Queue,
//!         Topology,
//!     },
//!     routing::{Condition, Field, Otherwise, Route, Router, Rule},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let queues = Topology::new().queue(Queue::durable("large")).queue(Queue::durable("small"));
//! transport.declare(&queues).await?;
//!
//! let large = Condition::at_least(Field::body("order.total"), 100);
//! let router = Router::new("orders")
//!     .rule(Rule::new("large", large, [Route::queue("large")]))
//!     .otherwise(Otherwise::Send(vec![Route::queue("small")]))
//!     .start(&transport)
//!     .await?;
//!
//! let order = Message::new(r#"{"order":{"total":117}}"#).with_content_type("application/json");
//! let publisher = transport.publisher(PublisherOptions::default()).await?;
//! publisher.publish(Envelope::new(Address::queue("orders"), order)).await?;
//! let mut consumer = transport.consumer("large", ConsumerOptions::default()).await?;
//! consumer.recv().await.ok_or("the consumer ended")??.ack();
//! router.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

mod aggregator;
mod aggregator_process;
mod change;
mod condition;
mod control;
mod field;
mod field_value;
mod flow;
mod forwarder;
mod groups;
mod inbound;
mod input_queues;
mod partition;
mod route;
mod router;
mod router_process;
mod splitter;
mod table;
mod tap;
mod versions;

pub use aggregator::{Aggregator, Completion, Group, Incomplete};
pub use change::Change;
pub use condition::Condition;
pub use control::{ChangeRules, InMemoryTables, ListRules, RulesChanged, TableStore};
pub use field::Field;
pub use flow::{Flow, FlowStats};
pub use inbound::Inbound;
pub use input_queues::InputQueues;
pub use partition::Partitioner;
pub use route::Route;
pub use router::Router;
pub use splitter::Splitter;
pub use table::{Matching, Otherwise, RoutingTable, Rule};

pub use crate::codec::value::Value;

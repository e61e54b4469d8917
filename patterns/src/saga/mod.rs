//! Sagas: distributed transactions that are written as an ordinary `async fn`.
//!
//! Each step of a saga carries the request that undoes it. If the saga fails, its finished steps are undone, the latest
//! first. After a crash, another instance continues the saga.
//!
//! Add the function to a service with `saga_fn`, and start the saga through `Postrider::saga`. Both need a store.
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
//! [`Saga`] has the steps that a function can take. `Postrider::saga` returns a [`SagaRef`], which also signals, awaits and
//! cancels the saga.
//!
//! # Further options
//!
//! `ServiceBuilder::sagas` changes the options of [`Sagas`], which runs the functions. `Postrider::saga_client` returns a
//! [`SagaClient`], to search and repair sagas of all types.
//!
//! # Example: names in place of types, without the client
//!
//! ```
//! use postrider::{Context, HandlerError, RpcServer, error::SagaError, saga::{Saga, Sagas}};
//!
//! async fn take_order(saga: Saga, order: u64) -> Result<String, HandlerError> {
//!     saga.call_named::<()>("shop", "reserve", &order).undo_named("release", &order).await?;
//!     saga.call_named::<()>("bank", "charge", &order).undo_named("refund", &order).await?;
//!     let saga = saga.pivot(); // From here on, calls are retried until they succeed.
//!     Ok(saga.call_named("shop", "ship", &order).await)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let store = postrider::store("memory:").await?;
//! let _shop = RpcServer::new("shop")
//!     .method_named("reserve", |_order: u64, _: Context| async { Ok(()) })
//!     .method_named("release", |_order: u64, _: Context| async { Ok(()) })
//!     .method_named("ship", |order: u64, _: Context| async move { Ok(format!("parcel {order}")) })
//!     .idempotent_with(&store)
//!     .start(&transport)
//!     .await?;
//! let _bank = RpcServer::new("bank")
//!     .method_named("charge", |order: u64, _: Context| async move {
//!         if order == 8 { Err(HandlerError::rejected("NO_MONEY", "declined")) } else { Ok(()) }
//!     })
//!     .idempotent_with(&store)
//!     .start(&transport)
//!     .await?;
//!
//! let sagas = Sagas::new(&transport, &store).on("take_order", take_order).start().await?;
//! let parcel: String = sagas.run("take_order", "order-7", &7).await?;
//! assert_eq!(parcel, "parcel 7");
//!
//! // The reservation is released.
//! let error = sagas.run::<String>("take_order", "order-8", &8).await.unwrap_err();
//! assert!(matches!(error, SagaError::Failed(error) if error.code() == "NO_MONEY"));
//! # Ok(())
//! # }
//! ```
//!
//! # How a saga survives a crash
//!
//! The function runs in turns. In each turn it receives the result of one step, and runs until it waits again. The turn
//! becomes one [`JournalEntry`], which is stored before the new steps are sent. After a crash, the function runs again
//! from its start, and receives the results from the journal in the same order. Its steps must then match the journal.
//! Their order within a turn does not matter, so `select!`, `join!`, `join_all` and `FuturesUnordered` can be used.
//!
//! If the function decides differently, the saga is [stuck](StuckReason::ChangedCode), and no step is sent. These
//! changes of the code need no [`Saga::patched`], although sagas are running: other undos, retries and timeouts, other
//! durations of sleeps, and new fields of requests that are `None`.
//!
//! # When a broken rule is reported
//!
//! If the process that starts a saga has its function, `start` returns an error for a mistake before the first step. It also
//! refuses an input that the function cannot decode. A `tokio::time::timeout` in the function is reported only when it expires.
//!
//! A `FuturesUnordered` or a large `join_all` hides a wait for a channel. Only some of the sagas that have this mistake are then
//! reported. If one is reported, correct the function, because its other sagas can be affected too.
//!
//! # When two values are the same
//!
//! Postrider compares values in three situations:
//!
//! - On a repeated start, it compares the new input with the first input.
//! - It compares the steps of one turn with each other.
//! - On a replay, it compares the steps and the function's result with the journal.
//!
//! | difference | repeated start, steps of one turn | replay |
//! |---|---|---|
//! | order in a tuple or an array | different | different |
//! | order in a `Vec`, a slice, a `VecDeque` or a JSON value | different | the same, unless the match is ambiguous (see below) |
//! | order in a set or another collection | the same | the same |
//! | a field of a struct is `None` or missing | the same | the same |
//! | a value was sealed again for the same subject | the same in a start, also if its lists have another order; otherwise different | different |
//! | a field has a random encoding, as with a nonce | the same in a start; different when the steps are first stored | the same |
//!
//! A replay first pairs each step with the journal's step that matches exactly. For the remaining steps, it ignores the order in
//! lists. If a step then matches several steps of the journal, the saga is stuck. Give such steps a `key`. Steps that differ only in a field
//! with a random encoding are matched by their order of creation.
//!
//! If the function decodes a list in its input as a set, the order of that list does not matter. In all other cases, sort a `Vec`
//! that you collect from a `HashSet`.
//!
//! # Loops over a `HashMap`
//!
//! A loop over a `HashMap` that awaits in its body has a random order. After a restart, such a saga is stuck. Iterate
//! over a `BTreeMap` or a sorted `Vec`, or start all steps at once with `join_all`. The lint `clippy::iter_over_hash_type`
//! finds these loops.
//!
//! The engine could accept another order by searching the journal for each step. But a changed function looks the same
//! as one in random order, and its old steps would be assigned to new code without notice. A clear error is safer. If it
//! occurs, retry the saga: the order is random again and may match. Or cancel it, which does not need the function.

// Each module imports only those above it here.
mod format;

mod function;

pub mod steps;

mod engine;

mod client;

mod inbox;

mod worker;

#[doc(hidden)]
pub use self::{client::within_handler, format::InputFingerprint, worker::StepCommit};
// For the testkit.
pub(crate) use self::{
    client::{Descendant, Roots},
    engine::{Command, Ruling, judge},
    format::upgrade,
    worker::SagaWatch,
};
pub use self::{
    client::{
        SagaClient, SagaCounts, SagaDetails, SagaFilter, SagaPage, SagaQuery, SagaRef, SagaTrouble,
    },
    format::{
        Action, Call, Cause, Effect, FailedAttempts, JournalEntry, Outcome, Payload,
        SagaCompensated, SagaCompleted, SagaInfo, SagaStarted, SagaStatus, SagaStuck, StepId,
        StepRequest,
    },
    function::{
        Attempt, Forward, Saga, SagaFunction, SagaId, SagaInput, SagaOf, SagaWithStatus, Signal,
        SignalReply, Step, StepClosure, StuckReason, TaskStep,
    },
    worker::{RunningSagas, Sagas, SagasHandle},
};
#[doc(hidden)]
pub use self::{
    engine::Execution,
    format::{Progress, StepProgress, StepStatus},
};

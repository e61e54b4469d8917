//! What most services need: `use postrider::prelude::*;`.
//!
//! The derives are only here. At the root of the crate, they would collide with derives that programs have written
//! themselves.

#[doc(no_inline)]
pub use std::time::Duration;

pub use postrider_macros::{Command, Event, EventSet, Query, Request, Saga, Signal, Task};

#[doc(no_inline)]
pub use crate::{
    Batch, BatchLimits, CallOptions, Changes, Context, Event, HandlerError, Limit, Request,
    RetryPolicy, Saga, Schedule, StoredStatus, SubmitOptions, Task, View,
    app::{
        Effects as _, LocalStep as _, LocalUndo as _, Postrider, ServiceBuilder, State, StepKey,
        TaskId,
    },
    saga::{SagaId, SagaOf},
};

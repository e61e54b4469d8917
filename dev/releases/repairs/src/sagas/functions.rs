//! The functions and handlers of a bad deploy, and of its fix.

use std::future::pending;

use postrider::prelude::*;
use postrider_compat_jobs::support::DAY;
use serde::{Deserialize, Serialize};

use crate::support::{CENTURY, Handled, bug};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deploy {
    Bad,
    Fixed,
}

impl Deploy {
    /// Returns 1 after the fix.
    fn work(self) -> Handled<i32> {
        if self == Self::Fixed { Ok(1) } else { Err(bug()) }
    }
}

#[derive(Serialize, Deserialize, Task, Request)]
#[task("ship", output = i32)]
#[request("ship", service = "stock", reply = i32, idempotent)]
struct Ship;

/// Only the fix has its server.
#[derive(Serialize, Deserialize, Request)]
#[request("insure", service = "insurance", reply = i32)]
struct Insure;

/// Returns 7 before the fix, and 0 after it.
#[derive(Serialize, Deserialize, Request)]
#[request("count", service = "stock", reply = i32)]
struct Count;

#[derive(Serialize, Deserialize, Signal)]
#[signal("add")]
pub(super) struct Add(pub(super) i32);

/// Sums up its signals until one is 0.
#[derive(Serialize, Deserialize, Saga)]
#[saga("tab", output = i32, signals = [Add], status = i32)]
pub(super) struct Tab;

async fn tab(saga: SagaOf<Tab>, _: Tab) -> Handled<i32> {
    let mut sum = 0;
    loop {
        match saga.receive().await {
            (Add(0), _) => return Ok(sum),
            (Add(cents), _) => sum += cents,
        }
        saga.set_status(&sum);
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("order", output = i32)]
pub(super) struct Order(pub(super) String);

async fn order(saga: Saga, State(deploy): State<Deploy>, Order(case): Order) -> Handled<i32> {
    let declined = || HandlerError::rejected("NO_MONEY", "declined");
    match &*case {
        "held-step" | "retried" => saga.run("work", async move |_| deploy.work()).await,
        "held-call" => saga.request(&Ship).await,
        "held-unsent" => saga.request(&Insure).retries(0).await,
        "held-result" if deploy == Deploy::Bad => {
            saga.call_named::<String>("stock", "count", &Count).await.map(|_| 0)
        }
        "held-result" => saga.call_named("stock", "count", &Count).await,
        "held-function" => {
            let count = saga.request(&Count).await?;
            assert!(deploy == Deploy::Fixed, "this panic is part of the program");
            Ok(count)
        }
        "held-task" | "rerun" => {
            saga.task(&Ship).options(SubmitOptions::default().stored_for(CENTURY)).await
        }
        "paused" => saga.signal("add").await,
        "failing" => {
            let busy = |_| HandlerError::transient("busy").with_retry_after(DAY);
            Ok(saga.pivot().run("work", async move |_| deploy.work().map_err(busy)).await)
        }
        "restarted" => deploy.work().map_err(|_| declined()),
        "committed" => saga.step("take", commit_and_hang::<i32>, 7).await,
        "undo-committed" => {
            let take = async |post: Postrider, (): ()| post.commit_reply(Changes::new(), ()).await;
            saga.step("take", take, ()).undo_step(commit_and_hang::<()>, ()).await?;
            Err(declined())
        }
        "sender" => {
            let add = saga.signal_saga::<Tab>("shared", &Add(500)).or_start_again(&Tab);
            add.undo_signal(&Add(-500)).await?;
            saga.signal("never").await
        }
        "parent" | "recalling" => saga.child(&Tab).id(format!("tab-of-{case}")).await,
        _ => unreachable!("{case}"),
    }
}

/// Commits its input as its result.
async fn commit_and_hang<T: Serialize>(
    post: Postrider,
    State(deploy): State<Deploy>,
    result: T,
) -> Handled<T> {
    if deploy == Deploy::Fixed {
        return Err(HandlerError::rejected("TWICE", "it has run again after its commit"));
    }
    post.commit_reply(Changes::new(), result).await?;
    pending().await
}

async fn work<T>(State(deploy): State<Deploy>, _: T) -> Handled<i32> {
    deploy.work()
}

async fn count(State(deploy): State<Deploy>, _: Count) -> Handled<i32> {
    Ok(if deploy == Deploy::Bad { 7 } else { 0 })
}

pub(super) fn service(post: &Postrider, deploy: Deploy) -> ServiceBuilder<Deploy> {
    let service = post
        .service("shop")
        .state(deploy)
        .saga_fn(order)
        .saga_fn(tab)
        .sagas(|it| it.hold_failures(6 * DAY).retention(CENTURY))
        .task(work::<Ship>)
        .method(work::<Ship>)
        .method(count);
    match deploy {
        Deploy::Bad => service,
        Deploy::Fixed => service.method(work::<Insure>),
    }
}

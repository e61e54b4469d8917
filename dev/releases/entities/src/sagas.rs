//! Sagas that have sent a signal which they must undo, and one whose event has expired.
//!
//! Each order has added 500 to the tab `tab-of-ORDER`.
//!
//! | order | what has become of its tab |
//! |---|---|
//! | `open` | it has read the signal |
//! | `replaced` | it was cancelled, and another tab has its ID |
//! | `undone` | it is paused, and has read neither the signal nor its undo |

use postrider::{
    ErrorClass,
    error::SagaError,
    prelude::*,
    saga::{SagaInput, SagaStatus},
};
use postrider_compat_jobs::support::wait_until;
use postrider_compat_repairs::support::{CENTURY, Handled, soon};
use serde::{Deserialize, Serialize};

use crate::{Age, clock::SlowClock};

#[derive(Serialize, Deserialize, Signal)]
#[signal("add")]
struct Add(i32);

/// Returns its signals before the first 0.
#[derive(Serialize, Deserialize, Saga)]
#[saga("tab", output = Vec<i32>, signals = [Add], status = usize)]
struct Tab;

async fn tab(saga: SagaOf<Tab>, _: Tab) -> Handled<Vec<i32>> {
    let mut added = Vec::new();
    loop {
        match saga.receive().await {
            (Add(0), _) => return Ok(added),
            (Add(cents), _) => added.push(cents),
        }
        saga.set_status(&added.len());
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("order", output = i32)]
struct Order;

async fn order(saga: Saga, _: Order) -> Handled<i32> {
    let add = saga.signal_saga::<Tab>(format!("tab-of-{}", saga.id()), &Add(500));
    add.undo_signal(&Add(-500)).await?;
    saga.signal("never").await
}

#[derive(Serialize, Deserialize, Event)]
#[event("delivered", key = parcel)]
struct Delivered {
    parcel: String,
    grams: i32,
}

/// Waits for its event only after a signal, and returns the weight.
#[derive(Serialize, Deserialize, Saga)]
#[saga("parcel", output = i32)]
struct Parcel;

async fn parcel(saga: Saga, _: Parcel) -> Handled<i32> {
    let _: (Add, _) = saga.receive().await;
    Ok(saga.event::<Delivered>(saga.id()).await?.grams)
}

fn service(post: &Postrider) -> ServiceBuilder {
    let service = post.service("shop").saga_fn(order).saga_fn(tab).saga_fn(parcel);
    service.sagas(|it| it.expect_event::<Delivered>().retention(CENTURY))
}

async fn deliver(post: &Postrider, keep: Duration) {
    let event = Delivered { parcel: "late".to_owned(), grams: 750 };
    post.saga_client().unwrap().offer_event(&event, None, keep).await.unwrap();
}

pub(crate) async fn write(post: Postrider) {
    let clock = SlowClock::default();
    expire_an_event(&clock.connect(&post), &clock).await;

    let running = service(&post).start().await.unwrap();
    let sagas = post.saga_client().unwrap();
    for id in ["open", "replaced", "undone"] {
        let tab = format!("tab-of-{id}");
        post.saga(&*tab).start(&Tab).await.unwrap();
        if id == "undone" {
            sagas.pause(&tab).await.unwrap();
        }
        post.saga(id).start(&Order).await.unwrap();
        wait_until(&format!("the signal is in the journal of '{id}'"), async || {
            sagas.history(id).await.unwrap().len() == 2
        })
        .await;
    }
    for id in ["tab-of-open", "tab-of-replaced"] {
        wait_for_first_signal(&post, id).await;
    }
    for id in ["tab-of-replaced", "undone"] {
        sagas.cancel(id, "too late").await.unwrap();
        wait_until(&format!("'{id}' is undone"), async || {
            sagas.status(id).await.unwrap().expect(id).status == SagaStatus::Compensated
        })
        .await;
    }
    post.saga("tab-of-replaced").or_start_again(&Tab).signal(&Add(7)).await.unwrap();
    wait_for_first_signal(&post, "tab-of-replaced").await;
    running.stop().await;
}

async fn expire_an_event(post: &Postrider, clock: &SlowClock) {
    let running = service(post).start().await.unwrap();
    post.saga("late").start(&Parcel).await.unwrap();
    deliver(post, Duration::from_secs(1)).await;
    clock.catch_up();
    wait_until("the event has expired", async || {
        post.store().unwrap().count_items("postrider.expired_saga_event").await.unwrap() == 1
    })
    .await;
    running.stop().await;
}

async fn wait_for_first_signal(post: &Postrider, id: &str) {
    wait_until(&format!("'{id}' has read a signal"), async || {
        post.saga::<Tab>(id).declared_status().await.unwrap() == Some(1)
    })
    .await;
}

pub(crate) async fn resume(post: &Postrider, age: Age) {
    let sagas = post.saga_client().unwrap();
    let running = service(post).start().await.unwrap();
    if age == Age::Years {
        // The stored one is due for its deletion.
        deliver(post, CENTURY).await;
    }
    post.saga::<Parcel>("late").signal(&Add(0)).await.unwrap();
    assert_eq!(result::<Parcel>(post, "late").await, Ok(750));

    sagas.resume("tab-of-undone").await.unwrap();
    for id in ["open", "replaced"] {
        sagas.cancel(id, "too late").await.unwrap();
    }
    for (id, added) in
        [("open", vec![500, -500]), ("replaced", vec![7]), ("undone", vec![500, -500])]
    {
        assert_eq!(result::<Order>(post, id).await, Err(ErrorClass::Cancelled), "{id}");
        let tab = format!("tab-of-{id}");
        post.saga::<Tab>(&*tab).signal(&Add(0)).await.unwrap();
        assert_eq!(result::<Tab>(post, &tab).await, Ok(added), "{tab}");
    }
    running.stop().await;
}

async fn result<I: SagaInput>(post: &Postrider, id: &str) -> Result<I::Output, ErrorClass> {
    soon(id, post.saga::<I>(id).result()).await.map_err(|error| match error {
        SagaError::Failed(error) => error.class(),
        other => panic!("{id}: {other}"),
    })
}

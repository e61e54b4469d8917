//! Brings the sagas into their states.

use std::sync::Arc;

use postrider::{Store, prelude::*, saga::SagaStatus, store::ItemQuery};
use postrider_compat_jobs::support::{DAY, wait_until};
use postrider_testkit::hooks::HookedStore;

use super::{
    child_of,
    functions::{
        Booking, Counted, Invoice, Launch, Paid, Savings, Split, Stocktaking, Trip, print, service,
    },
    stalled::{MAIL, Stalled},
};
use crate::log::Log;

pub(crate) async fn write(post: &Postrider) {
    // Each part has a client of its own, which knows no instance of the others.
    let client = |store: &Arc<dyn Store>| Postrider::new(post.transport()).with_store(store);
    let store = post.store().unwrap();
    let stalled = |exception| -> Arc<dyn Store> { HookedStore::new(store, Stalled { exception }) };
    run_until_all_wait(&client(store)).await;
    run_without_mail(&client(&stalled(None))).await;
    deliver_without_the_functions(&client(&stalled(Some("-delivered")))).await;
    send_without_an_instance(post).await;
}

async fn run_until_all_wait(post: &Postrider) {
    let running = service(post, &Log::default()).start().await.unwrap();
    let trips = [
        "child-waiting",
        "child-ended",
        "end-delivered",
        "recalling",
        "recall-delivered",
        "cancelled",
    ];
    for id in trips {
        post.saga(id).start(&Trip).await.unwrap();
    }
    for id in ["event-offered", "event-delivered"] {
        post.saga(id).start(&Stocktaking).await.unwrap();
        offer(post, id, 1).await;
    }
    post.saga("task-done").start(&Invoice(3)).await.unwrap();
    post.saga("split").or_start(&Split).with_key("first").signal(&Paid(1)).await.unwrap();
    let savings = post.saga("savings").start(&Savings(0)).await.unwrap();

    for id in trips {
        wait_for_child(post, id).await;
    }
    let cancelled = post.saga::<Trip>("cancelled");
    cancelled.signal(&Paid(9)).await.unwrap();
    cancelled.cancel("too late").await.unwrap();
    wait_for_child(post, "savings").await;
    let savings = post.saga(savings).with_key("first");
    assert_eq!(savings.ask(&Paid(4)).await.unwrap(), 4);

    wait_until("a saga is compensated", async || {
        cancelled.status().await.unwrap().status == SagaStatus::Compensated
    })
    .await;
    wait_until("the second run has begun", async || savings.own_status().await.unwrap() == Some(4))
        .await;
    wait_for_child(post, "savings").await;
    for id in ["event-offered", "event-delivered", "split"] {
        wait_for_second_turn(post, id).await;
    }
    let outbox = async || post.store().unwrap().messages(0, 1).await.unwrap();
    wait_until("the task is published", async || outbox().await.is_empty()).await;
    running.stop().await;
}

async fn run_without_mail(post: &Postrider) {
    let running = service(post, &Log::default()).task(print).start().await.unwrap();
    for (id, cents) in [("child-ended", 20), ("end-delivered", 30)] {
        child_of(post, id).await.expect(id).signal(&Paid(cents)).await.unwrap();
    }

    post.saga::<Savings>("savings").signal(&Paid(7)).await.unwrap();
    post.saga("launch").start(&Launch).await.unwrap();
    post.saga("task-cancelled").start(&Invoice(5)).await.unwrap();
    post.saga::<Invoice>("task-cancelled").cancel("too late").await.unwrap();

    for (prefix, text) in [
        ("end/", "child-ended"),
        ("end/", "end-delivered"),
        ("recall/", "savings"),
        ("notice/", ""),
        ("task/", "success"),
        ("task/", "cancellation"),
    ] {
        let query = ItemQuery::new(MAIL, 100).with_prefix(prefix);
        wait_until(&format!("the mail {prefix} with '{text}' is stored"), async || {
            let mail = post.store().unwrap().items(&query).await.unwrap();
            mail.iter().any(|it| String::from_utf8_lossy(&it.data).contains(text))
        })
        .await;
    }
    wait_for_child(post, "launch").await;
    running.stop().await;
}

async fn deliver_without_the_functions(post: &Postrider) {
    #[derive(serde::Serialize, serde::Deserialize, Saga)]
    #[saga("other")]
    struct Other;

    let other = async |_: Saga, _: Other| anyhow::Ok(());
    let running = post.service("other").saga_fn(other).start().await.unwrap();
    offer(post, "event-delivered", 2).await;
    for id in ["recalling", "recall-delivered"] {
        post.saga::<Trip>(id).cancel("too late").await.unwrap();
    }
    let recalled = child_of(post, "recall-delivered").await.expect("a child");
    for id in ["end-delivered", "event-delivered", recalled.id().as_str()] {
        wait_until(&format!("the mail of '{id}' has arrived"), async || {
            let info = post.saga_client().unwrap().status(id).await.unwrap().expect(id);
            !info.waiting_commands().is_empty()
        })
        .await;
    }
    running.stop().await;
}

async fn send_without_an_instance(post: &Postrider) {
    offer(post, "event-offered", 5).await;
    post.saga::<Split>("split").with_key("second").signal(&Paid(2)).await.unwrap();
    post.saga("pending").start(&Invoice(6)).await.unwrap();
    let mailed = post.saga("mailed").or_start(&Booking("mailed".to_owned())).with_key("only");
    post.commit(mailed.signal_on_commit(&Paid(8)).await.unwrap()).await.unwrap();
}

async fn offer(post: &Postrider, shelf: &str, books: u32) {
    let event = Counted { shelf: shelf.to_owned(), books };
    let id = format!("count-{books}");
    post.saga_client().unwrap().offer_event(&event, Some(&id), DAY).await.unwrap();
}

async fn wait_for_second_turn(post: &Postrider, id: &str) {
    wait_until(&format!("'{id}' has had two turns"), async || {
        post.saga_client().unwrap().history(id).await.unwrap().len() == 2
    })
    .await;
}

/// Waits until the child has made the step that it must undo.
async fn wait_for_child(post: &Postrider, parent: &str) {
    let child = async || child_of(post, parent).await;
    wait_until(&format!("'{parent}' has a child"), async || child().await.is_some()).await;
    wait_for_second_turn(post, child().await.expect(parent).id().as_str()).await;
}

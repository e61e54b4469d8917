//! Brings the sagas into their states.

use postrider::{
    prelude::*,
    saga::{SagaInfo, SagaStatus},
    store::ItemQuery,
};
use postrider_compat_jobs::support::wait_until;

use super::functions::{Add, Deploy, Order, Tab, service};
use crate::stalled::{MAIL, Stalled};

pub(super) const HELD: [&str; 8] = [
    "held-call",
    "held-function",
    "held-result",
    "held-step",
    "held-task",
    "held-unsent",
    "rerun",
    "retried",
];

async fn start(post: &Postrider, ids: &[&str]) {
    for &id in ids {
        post.saga(id).start(&Order(id.to_owned())).await.unwrap();
    }
}

async fn wait_for(post: &Postrider, id: &str, is_there: fn(&SagaInfo) -> bool) {
    wait_until(&format!("'{id}' has come as far as it can"), async || {
        post.saga_client().unwrap().details(id).await.unwrap().is_some_and(|it| is_there(&it.info))
    })
    .await;
}

async fn wait_for_items(post: &Postrider, kind: &str, text: &str, count: usize) {
    wait_until(&format!("{count} of {kind} have '{text}'"), async || {
        let items = post.store().unwrap().items(&ItemQuery::new(kind, 100)).await.unwrap();
        items.iter().filter(|it| String::from_utf8_lossy(&it.data).contains(text)).count() == count
    })
    .await;
}

pub(crate) async fn hold(post: Postrider) {
    let running = service(&post, Deploy::Bad).start().await.unwrap();
    start(&post, &HELD).await;
    start(&post, &["paused", "restarted", "sender", "parent", "recalling"]).await;
    for id in HELD {
        wait_for(&post, id, |it| it.held_until().is_some()).await;
    }
    wait_for(&post, "restarted", |it| it.status == SagaStatus::Compensated).await;
    wait_for(&post, "shared", |it| it.own_status.is_some()).await;
    wait_until("the signal is in the journal of its sender", async || {
        post.saga_client().unwrap().history("sender").await.unwrap().len() == 2
    })
    .await;
    for id in ["tab-of-parent", "tab-of-recalling"] {
        wait_for(&post, id, |it| it.parent_id().is_some()).await;
    }
    running.stop().await;
}

/// Returns while steps are running and mail is on its way.
pub(crate) async fn interrupt(post: Postrider) {
    let store = Stalled::around(post.store().unwrap());
    let post = Postrider::new(post.transport()).with_store(&store);
    post.saga("reopened").or_start(&Tab).signal(&Add(0)).await.unwrap();
    post.saga("reopened").or_start_again(&Tab).with_key("next").signal(&Add(3)).await.unwrap();
    post.saga::<Order>("recalling").cancel("too late").await.unwrap();

    let _running = service(&post, Deploy::Bad).start().await.unwrap();
    start(&post, &["committed", "undo-committed", "failing"]).await;
    wait_for_items(&post, "postrider.step_result", "committed", 3).await;
    wait_for_items(&post, MAIL, "tab-of-recalling", 1).await;
    wait_for_items(&post, MAIL, "reopened", 1).await;
    wait_for(&post, "failing", |it| it.failing.is_some()).await;
}

/// No instance may run.
pub(crate) async fn command(post: &Postrider) {
    let sagas = post.saga_client().unwrap();
    sagas.retry("retried").await.unwrap();
    sagas.rerun("rerun").await.unwrap();
    sagas.restart("restarted").await.unwrap();
    sagas.pause("paused").await.unwrap();
    sagas.signal("paused", "add", &7).await.unwrap();

    let shared = || post.saga("shared").or_start_again(&Tab);
    shared().signal(&Add(1)).await.unwrap();
    shared().with_key("once").signal(&Add(20)).await.unwrap();
    post.commit(shared().signal_on_commit(&Add(300)).await.unwrap()).await.unwrap();
}

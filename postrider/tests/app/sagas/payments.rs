//! The early answer of a saga, and a signal that races its deadline.

use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use postrider::{
    RunningService,
    error::{SagaError, codes},
    prelude::*,
    store::{ItemChange, ItemQuery},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize, Saga)]
#[saga("checkout", status = u32)]
struct Checkout;

#[derive(Serialize, Deserialize, Signal)]
#[signal("paid")]
struct Paid(u32);

#[derive(Serialize, Deserialize, Task)]
#[task("refund", stored)]
struct Refund(String);

async fn checkout(saga: SagaOf<Checkout>, _: Checkout) -> Result<(), HandlerError> {
    let slow_undo = |_| sleep(MINUTE / 4).map(Ok);
    saga.run("hold", |_| sleep(MINUTE / 60).map(Ok)).undo_run(slow_undo).await?;
    saga.set_status(&70);
    let deadline = saga.now() + 10 * MINUTE;
    loop {
        tokio::select! {
            (Paid(cents), reply) = saga.receive() => match cents {
                70 => break,
                _ => reply.refuse(HandlerError::rejected("WRONG", "the price is 70")),
            },
            () = saga.sleep_until(deadline) => return Err(HandlerError::rejected("UNPAID", "too late")),
        }
    }
    saga.sleep(MINUTE).await;
    Ok(())
}

type Refunds = Arc<Mutex<Vec<String>>>;

async fn start(refunds: &Refunds) -> (Postrider, RunningService) {
    async fn refund(State(refunds): State<Refunds>, Refund(payment): Refund) -> anyhow::Result<()> {
        refunds.lock().unwrap().push(payment);
        Ok(())
    }

    let post = crate::entities::connect();
    let shop = post.service("shop").state(Arc::clone(refunds)).saga_fn(checkout).task(refund);
    (post, shop.start().await.unwrap())
}

async fn webhook(
    post: &Postrider,
    order: &str,
    payment: &str,
    cents: u32,
) -> postrider::Result<()> {
    let (_, refund) =
        post.submit_on_commit(&Refund(payment.into()), SubmitOptions::default()).await.unwrap();
    post.saga::<Checkout>(order).with_key(payment).signal_or_commit(&Paid(cents), refund).await
}

#[tokio::test(start_paused = true)]
async fn a_status_counts_only_while_the_saga_has_not_failed() -> anyhow::Result<()> {
    let (post, _shop) = start(&Refunds::default()).await;
    let [unpaid, paid] = ["1", "2"].map(|id| post.saga::<Checkout>(id));
    for saga in [&unpaid, &paid] {
        saga.start(&Checkout).await?;
        assert_eq!(timeout(MINUTE / 50, saga.wait_for_status(|price| *price > 0)).await??, 70);
    }
    paid.signal(&Paid(70)).await?;
    sleep(10 * MINUTE).await;
    assert!(
        matches!(unpaid.wait_for_status(|_| true).await, Err(SagaError::Failed(error)) if error.code() == "UNPAID")
    );
    assert_eq!(paid.wait_for_status(|_| true).await?, 70);
    assert!(
        matches!(paid.wait_for_status(|_| false).await, Err(SagaError::Refused(error)) if error.code() == codes::NO_REPLY)
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_payment_is_taken_or_refunded_once() -> anyhow::Result<()> {
    let refunds = Refunds::default();
    let (post, _shop) = start(&refunds).await;
    assert!(webhook(&post, "1", "early", 70).await.is_err(), "the saga may still start");
    for id in ["1", "2"] {
        post.saga(id).start(&Checkout).await?;
    }
    // The saga refuses the first, takes the second, and ends without reading the others.
    for (payment, cents) in [("wrong", 7), ("first", 70), ("second", 70), ("third", 70)] {
        tokio::try_join!(biased; webhook(&post, "1", payment, cents), webhook(&post, "1", payment, cents))?;
    }
    assert!(webhook(&post, "1", "first", 71).await.is_err(), "the key has another value");
    sleep(2 * MINUTE).await;
    webhook(&post, "1", "after the end", 70).await?;
    sleep(8 * MINUTE + MINUTE / 10).await;
    webhook(&post, "2", "during the undo", 70).await?;
    sleep(MINUTE).await;
    for id in ["1", "2"] {
        assert!(
            post.saga::<Checkout>(id).status().await?.failing.is_none(),
            "a refund leaves no problem"
        );
    }

    // As after the week for which a saga remembers the keys of its signals.
    let kind = "postrider.saga_receipt";
    for receipt in post.store()?.items(&ItemQuery::new(kind, 100)).await? {
        if !receipt.key.starts_with("fallback/") {
            post.commit(Changes::new().item(ItemChange::delete(kind, receipt.key))).await?;
        }
    }
    webhook(&post, "1", "first", 70).await?;
    sleep(MINUTE).await;
    refunds.lock().unwrap().sort();
    assert_eq!(
        *refunds.lock().unwrap(),
        ["after the end", "during the undo", "second", "third", "wrong"]
    );
    assert_eq!(post.store()?.count_items("postrider.saga_mail").await?, 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_refund_whose_id_is_in_use_is_a_problem_and_holds_up_no_other() -> anyhow::Result<()> {
    let refunds = Refunds::default();
    let (post, shop) = start(&refunds).await;
    let saga = || post.saga::<Checkout>("1");
    saga().start(&Checkout).await?;
    webhook(&post, "1", "taken", 70).await?;
    for payment in ["second", "third"] {
        let options = SubmitOptions::default().with_id("shared");
        let (_, refund) = post.submit_on_commit(&Refund("shared".into()), options).await?;
        saga().with_key(payment).signal_or_commit(&Paid(70), refund).await?;
    }
    sleep(5 * MINUTE).await;
    webhook(&post, "1", "late", 70).await?;
    post.saga("2").start(&Checkout).await?;
    webhook(&post, "2", "wrong", 7).await?;
    sleep(MINUTE).await;
    assert_eq!(*refunds.lock().unwrap(), ["shared", "late", "wrong"]);
    let problems = format!("{:?}", shop.monitor().health().problems);
    assert!(problems.contains("until its ID 'shared' is free"), "{problems}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_kept_command_is_no_fallback() -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize, Command)]
    #[command("credit", entity = "account", kept)]
    struct Credit;

    let (post, _shop) = start(&Refunds::default()).await;
    post.saga("1").start(&Checkout).await?;
    for options in [SubmitOptions::default(), SubmitOptions::default().unordered()] {
        let (_, credit) = post.send_kept_on_commit("ann", &Credit, options).await?;
        let saga = post.saga::<Checkout>("1").with_key("1");
        let refusal = saga.signal_or_commit(&Paid(70), credit).await.unwrap_err();
        assert!(refusal.to_string().contains("submit a task that sends it"), "{refusal}");
    }
    Ok(())
}

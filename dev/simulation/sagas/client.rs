//! Uses each workflow from a process without its function, and checks its outcome.

use std::fmt::Debug;

use postrider::{error::SagaError, prelude::*, store::ItemQuery};
use tokio::time::sleep;

use super::service::{
    Add, Batch, Canvas, Cart, ChangePrice, CheckOut, Decide, EFFECT, Expense, Lent, Lower, Rename,
    Requested, SetAside, Subscription, Trip, Unsubscribe,
};

const SECOND: Duration = Duration::from_secs(1);

/// `size` is the number of tasks and children in a group.
pub(crate) async fn run_all(post: &Postrider, size: u64) {
    tokio::join!(
        Box::pin(subscription(post)),
        Box::pin(trip(post)),
        Box::pin(canvas(post, size)),
        Box::pin(batch(post, size)),
        Box::pin(cancelled_batch(post, size)),
        Box::pin(expense(post)),
        Box::pin(cart(post)),
        Box::pin(reservations(post)),
        Box::pin(kept_command(post)),
    );
}

/// Repeats an idempotent operation during faults.
async fn again<T, E: Debug>(operation: impl AsyncFn() -> Result<T, E>) -> T {
    for _ in 0..200 {
        if let Ok(output) = operation().await {
            return output;
        }
        sleep(SECOND).await;
    }
    operation().await.expect("it succeeds after the faults")
}

/// Returns the code of a failure or a refusal.
async fn decided<T>(operation: impl AsyncFn() -> Result<T, SagaError>) -> Result<T, String> {
    again(async || match operation().await {
        Err(SagaError::Failed(error) | SagaError::Refused(error)) => {
            Ok(Err(error.code().to_owned()))
        }
        other => other.map(Ok),
    })
    .await
}

/// Returns how often each effect with this prefix has happened.
async fn effects(post: &Postrider, prefix: &str) -> Vec<u64> {
    let query = ItemQuery::new(EFFECT, 10_000).with_prefix(prefix);
    again(async || post.store()?.items(&query).await)
        .await
        .iter()
        .map(|item| item.version)
        .collect()
}

async fn subscription(post: &Postrider) {
    let saga = post.saga("subscription-1");
    let input = Subscription {
        price: 5,
        due: post.store().expect("a store").timestamp(),
        paid: Vec::new(),
    };
    again(async || saga.start(&input).await).await;
    sleep(3 * SECOND).await;
    let once = || post.saga(saga.id()).with_key("once");
    decided(async || once().ask(&ChangePrice(7)).await).await.expect("it is read");
    sleep(3 * SECOND).await;
    again(async || once().signal(&Unsubscribe).await).await;
    let paid = decided(async || saga.result().await).await.expect("it succeeds");
    assert!(paid.is_sorted() && paid.first() == Some(&5) && paid.last() == Some(&7), "{paid:?}");
    assert_eq!(effects(post, "charge/").await, vec![1; paid.len()]);
}

async fn trip(post: &Postrider) {
    assert_eq!(
        decided(async || post.saga("trip-1").run(&Trip).await).await,
        Err("NO_CAR".to_owned())
    );
    assert_eq!(effects(post, "trip/").await, [0; 0]);
}

async fn canvas(post: &Postrider, size: u64) {
    let sum = 16 + (0..size).map(|item| (item % 3).pow(2)).sum::<u64>();
    assert_eq!(decided(async || post.saga("canvas-1").run(&Canvas(size)).await).await, Ok(sum));
    assert_eq!(effects(post, "report/").await, [1]);
}

async fn batch(post: &Postrider, size: u64) {
    let sum = decided(async || post.saga("batch-1").run(&Batch { size, hangs: false }).await).await;
    assert_eq!(sum, Ok((0..size).sum()));
    assert_eq!(effects(post, "record/").await.len() as u64, size);
}

async fn cancelled_batch(post: &Postrider, size: u64) {
    // Until the step has committed once, its undo is in doubt after a crash, and waits for an operator.
    while effects(post, "record/").await.is_empty() {
        sleep(SECOND / 10).await;
    }
    let saga = post.saga("batch-2");
    again(async || saga.start(&Batch { size, hangs: true }).await).await;
    sleep(4 * SECOND).await;
    again(async || saga.cancel("not needed").await).await;
    assert!(decided(async || saga.result().await).await.is_err());
    assert_eq!(effects(post, "cancelled/").await, [0; 0]);
}

async fn expense(post: &Postrider) {
    let saga = |key: &str| post.saga("expense-1").with_key(key);
    again(async || saga("").start(&Expense(100)).await).await;
    assert_eq!(decided(async || saga("a").ask(&Lower(30)).await).await, Ok(70));
    assert_eq!(decided(async || saga("b").ask(&Lower(80)).await).await, Err("TOO_MUCH".to_owned()));
    assert_eq!(again(async || saga("").own_status().await).await, Some(70));
    sleep(5 * SECOND).await;
    again(async || saga("c").signal(&Decide(true)).await).await;
    assert_eq!(decided(async || saga("").result().await).await, Ok(true));
}

async fn cart(post: &Postrider) {
    let cart = |key: u64| post.saga("cart-1").or_start(&Cart).with_key(key);
    for item in 0..12 {
        match item % 3 {
            0 => {
                again(async || post.commit(cart(item).signal_on_commit(&Add(item)).await?).await)
                    .await;
            }
            1 => again(async || cart(item).signal(&Add(item)).await).await,
            _ => assert_eq!(
                decided(async || cart(item).ask(&Add(item)).await).await,
                Ok(item as usize + 1)
            ),
        }
        sleep(SECOND / 2).await;
    }
    again(async || cart(0).signal(&CheckOut).await).await;
    assert_eq!(decided(async || cart(0).result().await).await, Ok((0..12).collect()));
}

async fn reservations(post: &Postrider) {
    again(async || post.publish(&SetAside("first".to_owned())).await).await;
    sleep(SECOND).await;
    for (reservation, book, hold) in [("first", 1, SECOND), ("first-next", 2, 3_600 * SECOND)] {
        again(async || {
            post.publish(&Requested { reservation: reservation.to_owned(), book, hold }).await
        })
        .await;
    }
    assert_eq!(decided(async || post.saga::<Requested>("first").result().await).await, Ok(false));
    again(async || post.publish(&Lent(2)).await).await;
    assert_eq!(
        decided(async || post.saga::<Requested>("first-next").result().await).await,
        Ok(true)
    );
}

async fn kept_command(post: &Postrider) {
    let id = again(async || post.send_kept("user-7", &Rename("Anna".to_owned())).await).await;
    assert_eq!(again(async || post.result(&id).await).await, "user-7 is Anna");
}

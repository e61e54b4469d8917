//! A shop whose orders ship through children, and whose reminders are delayed.

use postrider::{prelude::*, service::RunningService};
use serde::{Deserialize, Serialize};

use crate::drills::billing::HOSTILE;

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize, Saga)]
#[saga("sell")]
struct Sell(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("ship")]
struct Ship(u64);

#[derive(Serialize, Deserialize, Task)]
#[task("print_label")]
struct PrintLabel(u64);

#[derive(Serialize, Deserialize, Task)]
#[task("ask_for_review", stored)]
struct AskForReview {
    to: String,
    note: String,
}

async fn sell(saga: Saga, Sell(order): Sell) -> Result<(), HandlerError> {
    saga.child(&Ship(order)).await?;
    Ok(())
}

async fn ship(saga: Saga, Ship(order): Ship) -> Result<(), HandlerError> {
    saga.task(&PrintLabel(order)).await?;
    Ok(())
}

async fn print_label(PrintLabel(order): PrintLabel) -> Result<(), HandlerError> {
    Err(match order {
        1 => HandlerError::unsupported("the street is missing").with_code("NOT_CONFIGURED"),
        _ => HandlerError::transient("the printer is off").with_retry_after(HOUR),
    })
}

/// Starts three orders. The child of `order-1` is held, and the others wait for the retries of their tasks.
pub(crate) async fn start_orders(post: &Postrider) -> RunningService {
    let shop = post.service("shop").saga_fn(sell).saga_fn(ship).task(print_label);
    let shop = shop.sagas(|sagas| sagas.hold_failures(HOUR)).start().await.unwrap();
    for order in 1..=3 {
        post.saga(format!("order-{order}")).start(&Sell(order)).await.unwrap();
    }
    shop
}

/// Submits `review-today` and `review-next-week`.
pub(crate) async fn delay_reviews(post: &Postrider) {
    delay_review(post, "review-today", 3).await;
    delay_review(post, "review-next-week", 168).await;
}

pub(crate) async fn delay_review(post: &Postrider, id: &str, hours: u32) {
    let task = AskForReview { to: "ann@example.org".to_owned(), note: HOSTILE.to_owned() };
    let options = SubmitOptions::default().with_id(id).with_delay(HOUR * hours);
    post.submit_with(&task, options).await.unwrap();
}

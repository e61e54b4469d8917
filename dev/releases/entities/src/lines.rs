//! Kept commands of two types, in the lines of their baskets. The ID of each task is the ID of its basket and its fruit.
//!
//! | basket | what waits in the store |
//! |---|---|
//! | `held` | a head that has failed for minutes, and two commands behind it |
//! | `waiting` | four commands that no relay has seen. The second was cancelled |

use postrider::{Aggregate, ChangeOutcome, Entity, operations::Fleet, prelude::*};
use postrider_compat_jobs::support::{DAY, TIMEOUT, wait_until};
use postrider_compat_repairs::support::{CENTURY, Handled, soon};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::clock::SlowClock;

#[derive(Serialize, Deserialize, Event)]
#[event("basket.filled")]
struct Filled(String);

#[derive(Default)]
struct Basket(Vec<String>);

impl Aggregate for Basket {
    const TYPE: &'static str = "basket";
    type Event = Filled;

    fn apply(&mut self, Filled(fruit): &Filled) {
        self.0.push(fruit.clone());
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("buy", entity = "basket", reply = u64, kept)]
struct Buy(String);

#[derive(Serialize, Deserialize, Command)]
#[command("pick", entity = "basket", reply = u64, kept)]
struct Pick(String);

fn fill(basket: &mut Entity<Basket>, fruit: &str) -> Handled<u64> {
    basket.record(Filled(fruit.to_owned()));
    Ok(basket.version())
}

fn purchase(basket: &str, fruit: &str) -> TaskId<Buy> {
    format!("{basket}-{fruit}").as_str().into()
}

async fn send_one<C: Request + Task>(
    post: &Postrider,
    basket: &str,
    command: fn(String) -> C,
    fruit: &str,
) {
    let options = SubmitOptions::default().stored_for(CENTURY).with_id(format!("{basket}-{fruit}"));
    let post = post.with_metadata(&fruit).unwrap();
    post.send_kept_with(basket, &command(fruit.to_owned()), options).await.unwrap();
}

async fn is_held_up(post: &Postrider) -> bool {
    let fleet = Fleet::new(post.transport()).store(post.store().unwrap().clone());
    // By default, a survey gives up on a busy store after two seconds.
    let problems = fleet.timeout(TIMEOUT).survey().await.unwrap().problems;
    problems.iter().any(|it| it.message.contains("(task held-plum) has held up its entity"))
}

pub(crate) async fn hold_up(post: Postrider) {
    let clock = SlowClock::default();
    let post = clock.connect(&post);
    let retry = RetryPolicy::default().with_immediate(0).with_delay(DAY, 1.0, DAY);
    let fail = |_: &mut Entity<Basket>, _: &Buy| Err(HandlerError::transient("the shop is closed"));
    let service = post.service("market").decide(fail).worker("buy", |it| it.retry(retry));
    let running = service.start().await.unwrap();
    send_one(&post, "held", Buy, "plum").await;
    wait_until("the head waits for its retry", async || {
        post.status(&purchase("held", "plum")).await.unwrap().status == StoredStatus::Retrying
    })
    .await;
    clock.catch_up();
    send_one(&post, "held", Pick, "fig").await;
    send_one(&post, "held", Buy, "apple").await;
    wait_until("the head holds up its line", async || is_held_up(&post).await).await;
    running.stop().await;
}

/// No relay may run.
pub(crate) async fn send(post: &Postrider) {
    send_one(post, "waiting", Pick, "quince").await;
    send_one(post, "waiting", Buy, "lime").await;
    send_one(post, "waiting", Buy, "pear").await;
    send_one(post, "waiting", Pick, "cherry").await;
    post.cancel(&purchase("waiting", "lime")).await.unwrap();
}

pub(crate) async fn resume(post: &Postrider) {
    assert!(is_held_up(post).await);
    // The broker of the writer is gone, so this message comes from the copy in its record.
    let (head, tomorrow) = (purchase("held", "plum"), post.store().unwrap().timestamp() + DAY);
    assert_eq!(post.reschedule(&head, tomorrow).await.unwrap(), ChangeOutcome::Changed);
    // A new command must queue up behind the stored ones.
    send_one(post, "waiting", Buy, "date").await;
    let service = post
        .service("market")
        .decide(|basket, Buy(fruit): &Buy| fill(basket, fruit))
        .decide(|basket, Pick(fruit): &Pick| fill(basket, fruit));
    let running = service.start().await.unwrap();
    assert_filled(post, "waiting", &["quince", "pear", "cherry", "date"]).await;
    let cancelled = post.status(&purchase("waiting", "lime")).await.unwrap();
    assert_eq!(cancelled.status, StoredStatus::Cancelled);

    assert_eq!(post.run_now(&head).await.unwrap(), ChangeOutcome::Changed);
    assert_filled(post, "held", &["plum", "fig", "apple"]).await;
    // A running service would report the problems of its last sample.
    running.stop().await;
    assert!(!is_held_up(post).await);
}

async fn assert_filled(post: &Postrider, basket: &str, fruits: &[&str]) {
    // The last command of both lines is a purchase.
    let last = purchase(basket, fruits[fruits.len() - 1]);
    assert_eq!(soon(basket, post.result(&last)).await.unwrap(), fruits.len() as u64);
    let baskets = post.entities::<Basket>().unwrap();
    assert_eq!(baskets.load(basket).await.unwrap().0, fruits);
    for (entry, fruit) in baskets.history(basket, 0, 10).await.unwrap().into_iter().zip(fruits) {
        assert_eq!(entry.origin.expect(fruit).metadata, json!(fruit));
    }
}

//! A service that delivers webhooks and meters them, with nothing but the prelude and serde.

use postrider::prelude::*;
use serde::{Deserialize, Serialize};

type Db = tokio::sync::watch::Sender<u64>;
type Receipt = String;
type Account = (String, u64);

#[derive(Serialize, Deserialize, Task)]
#[task("deliver", output = Receipt, stored)]
struct Deliver {
    customer: String,
    payload: String,
}

#[derive(Serialize, Deserialize, Task)]
#[task("usage")]
struct Usage {
    customer: String,
    units: u64,
}

#[derive(Serialize, Deserialize, Request)]
#[request("get_account", service = "billing", reply = Account)]
struct GetAccount {
    customer: String,
}

async fn deliver(post: Postrider, task: Deliver) -> Result<Receipt, HandlerError> {
    let usage = Usage { customer: task.customer, units: task.payload.len() as u64 };
    let (_, changes) = post.submit_on_commit(&usage, SubmitOptions::default()).await?;
    post.commit_reply(changes, format!("sent {}", task.payload)).await
}

async fn meter(State(db): State<Db>, batch: Batch<Usage>) -> anyhow::Result<()> {
    db.send_modify(|units| *units += batch.iter().map(|usage| usage.units).sum::<u64>());
    Ok(())
}

async fn get_account(State(db): State<Db>, request: GetAccount) -> postrider::Result<Account> {
    Ok((request.customer, *db.borrow()))
}

#[tokio::test(start_paused = true)]
async fn delivers_and_meters_a_webhook() -> anyhow::Result<()> {
    let (limit, limits) = (Limit::per_second(5), BatchLimits::new(100, Duration::from_millis(50)));
    let task = Deliver { customer: "ada".into(), payload: "hello".into() };

    let post = Postrider::connect_with_store("memory://", "memory:").await?;
    let hooks = post
        .service("hooks")
        .state(Db::new(0))
        .task(deliver)
        .batch(limits, meter)
        .method(get_account);
    let _hooks = hooks.worker(Deliver::QUEUE, |it| it.limit(limit)).start().await?;
    let id = post.submit(&task).await?;
    assert_eq!(post.result(&id).await?, "sent hello");

    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(post.call(&GetAccount { customer: task.customer }).await?.1, 5);
    Ok(())
}

//! A service with each kind of waiting and finished work.

use std::time::Duration;

use postrider::{app::ServiceBuilder, prelude::*, sqlite::rusqlite::Connection};
use postrider_benches::postgres::{Result, connect};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The time in which the search for lost tasks finds the parked one.
const SETTLING: Duration = Duration::from_secs(50);

#[derive(Serialize, Deserialize, Task)]
#[task("chore")]
struct Chore {
    fails: bool,
}

#[derive(Serialize, Deserialize, Task)]
#[task("rationed")]
struct Rationed;

#[derive(Serialize, Deserialize, Saga)]
#[saga("errand")]
enum Errand {
    Completes,
    Fails,
    Sleeps,
    AwaitsSignal,
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("go")]
struct Go;

async fn errand(saga: Saga, errand: Errand) -> std::result::Result<(), HandlerError> {
    match errand {
        Errand::Completes => {}
        Errand::Fails => return Err(HandlerError::invalid("no")),
        Errand::Sleeps => saga.sleep(DAY).await,
        Errand::AwaitsSignal => drop(saga.receive::<Go>().await),
    }
    Ok(())
}

pub(crate) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("shop")
        .task(async |it: Chore| if it.fails { Err(HandlerError::invalid("no")) } else { Ok(()) })
        .task(async |Rationed| Ok::<_, HandlerError>(()))
        .worker("rationed", |it| it.limit(Limit::per(1, DAY)))
        .saga_fn(errand)
        .run_time_schedules()
}

/// Does each kind of work once, and copies its items. Finished work has the lower IDs, as it is older.
pub(crate) async fn fill(url: &str, count: u32) -> Result {
    let post = Postrider::open(url).await?;
    let running = service(&post).start().await?;
    let (chore, stored) = (Chore { fails: false }, || SubmitOptions::default().stored());
    post.submit_with(&chore, stored()).await?;
    post.submit_with(&Chore { fails: true }, stored()).await?;
    post.submit_with(&chore, stored().with_delay(DAY)).await?;
    post.submit_with(&chore, stored().debounce("key", DAY, DAY)).await?;
    post.submit(&Rationed).await?;
    post.submit_with(&Rationed, stored()).await?;
    post.set_schedule(Schedule::every("yearly", 365 * DAY), &chore).await?;
    let errands = [Errand::Completes, Errand::Fails, Errand::Sleeps, Errand::AwaitsSignal];
    for (number, errand) in errands.iter().enumerate() {
        post.saga(number.to_string()).start(errand).await?;
    }
    sleep(Duration::from_secs(5)).await;
    copy(url, "'postrider.parked_task'", count).await?;
    sleep(SETTLING).await;
    running.stop().await;
    post.transport().close(Duration::from_secs(5)).await?;
    drop(post);
    let others = "'saga', 'finished_saga', 'postrider.task', 'postrider.task_dispatch', 'postrider.task_key', \
                  'postrider.run_time_schedule'";
    copy(url, others, count).await?;
    // While a service does work, it stores the count of a large backlog.
    let post = Postrider::open(url).await?;
    let running = service(&post).start().await?;
    sleep(Duration::from_secs(20)).await;
    running.stop().await;
    Ok(post.transport().close(Duration::from_secs(5)).await?)
}

async fn copy(url: &str, kinds: &str, count: u32) -> Result {
    let sql = format!(
        "with recursive numbers(number) as (select 1 union all select number + 1 from numbers where number < {count})
        insert into ITEMS (kind, key, version, data, due, owner, tenant, lane)
        select kind, key || '-' || (1000000 + number), version, data, due, owner, tenant, lane from ITEMS, numbers
        where kind in ({kinds})"
    );
    if let Some(path) = url.strip_prefix("sqlite:") {
        return Ok(Connection::open(path)?
            .execute_batch(&sql.replace("ITEMS", "postrider_store_items"))?);
    }
    let server = connect(url).await?;
    server.batch_execute(&sql.replace("ITEMS", "postrider.items")).await?;
    // Otherwise autovacuum would change the plans at some point of the measurement.
    Ok(server.batch_execute("analyze postrider.items").await?)
}

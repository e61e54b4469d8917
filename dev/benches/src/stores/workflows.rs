//! Sagas with many children, tasks or signals.

use std::sync::Arc;

use futures_util::{StreamExt, future::try_join_all, stream};
use postrider::{ErrorKind, RunningService, Store, prelude::*};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

const CHILDREN_OF_EACH: u64 = 10;
const SIGNALS_OF_A_RUN: u64 = 500;

#[derive(Serialize, Deserialize, Saga)]
#[saga("parent", output = u64)]
struct Parent {
    size: u64,
    has_tasks: bool,
}

#[derive(Serialize, Deserialize, Saga, Task)]
#[saga("item", output = u64)]
#[task("item", output = u64)]
struct Item(u64);

#[derive(Serialize, Deserialize, Saga)]
#[saga("counter", output = u64)]
struct Counter {
    seen: u64,
    total: u64,
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("count")]
struct Count;

async fn parent(saga: Saga, Parent { size, has_tasks }: Parent) -> Result<u64, HandlerError> {
    let step = |item| if has_tasks { saga.task(&Item(item)) } else { saga.child(&Item(item)) };
    Ok(try_join_all((0..size).map(step)).await?.iter().sum())
}

async fn counter(saga: Saga, Counter { mut seen, total }: Counter) -> Result<u64, HandlerError> {
    while seen < total {
        saga.receive::<Count>().await;
        seen += 1;
        if seen % SIGNALS_OF_A_RUN == 0 {
            return saga.continue_as(&Counter { seen, total }).await;
        }
    }
    Ok(seen)
}

async fn start(store: &Arc<dyn Store>) -> (Postrider, RunningService) {
    let post = Postrider::new(&super::broker()).with_store(store);
    let service = post
        .service("benchmark")
        .saga_fn(parent)
        .saga_fn(counter)
        .saga_fn(async |_: Saga, Item(number): Item| Ok::<_, HandlerError>(number))
        .task(async |Item(number): Item| Ok::<_, HandlerError>(number));
    let running = service.start().await.expect("a service");
    (post, running)
}

async fn timed(post: &Postrider, work: impl Future<Output = ()>) -> f64 {
    let start = post.transport().env().now();
    work.await;
    start.elapsed().as_secs_f64()
}

/// Starts `count` parents with ten children each, and then waits for all.
pub async fn parents(store: &Arc<dyn Store>, count: u64) -> Value {
    let (post, _service) = start(store).await;
    let (input, saga) =
        (Parent { size: CHILDREN_OF_EACH, has_tasks: false }, |id: u64| post.saga(id.to_string()));
    let work = async {
        let start = async |id| drop(saga(id).start(&input).await.expect("started"));
        stream::iter(0..count).for_each_concurrent(64, start).await;
        for id in 0..count {
            assert_eq!(saga(id).result().await.expect("completed"), (0..input.size).sum::<u64>());
        }
    };
    json!({ "seconds": timed(&post, work).await })
}

/// Runs one parent with `size` children or tasks.
pub async fn group(store: &Arc<dyn Store>, size: u64, has_tasks: bool) -> Value {
    let (post, _service) = start(store).await;
    let work = async {
        let sum = post.saga("parent").run(&Parent { size, has_tasks }).await.expect("completed");
        assert_eq!(sum, (0..size).sum::<u64>());
    };
    json!({ "seconds": timed(&post, work).await })
}

/// Sends signals one by one to a saga that continues as new runs, and times each tenth of them.
pub async fn signals(store: &Arc<dyn Store>, count: u64) -> Value {
    let (post, _service) = start(store).await;
    let (each, mut tenths) = (count.div_ceil(10), Vec::new());
    let saga = post.saga("counter").or_start(&Counter { seen: 0, total: 10 * each });
    for _ in 0..10 {
        let work = async {
            for _ in 0..each {
                while let Err(error) = saga.signal(&Count).await {
                    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
                    sleep(Duration::from_millis(1)).await;
                }
            }
        };
        tenths.push(timed(&post, work).await);
    }
    assert_eq!(saga.result().await.expect("completed"), 10 * each);
    json!({ "seconds": tenths.iter().sum::<f64>(), "tenths": tenths })
}

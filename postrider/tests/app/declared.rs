//! The priority and the key that the type of a task declares.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider::{
    Store, Transport,
    core::Env,
    inmemory::{Broker, InMemory},
    prelude::*,
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

type Seen = Arc<Mutex<Vec<u32>>>;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize, Task, Saga)]
#[task("sync", queue = "jobs", priority = 9, unique_until_started = |task| &task.name)]
#[saga("sync")]
struct Index {
    name: String,
    note: u32,
}

fn index(name: &str, note: u32) -> Index {
    Index { name: name.to_owned(), note }
}

#[derive(Serialize, Deserialize, Task)]
#[task("build", queue = "jobs", unique = Self::key)]
struct Build(u32);

impl Build {
    fn key(&self) -> String {
        "long".repeat(100) + &(self.0 / 10).to_string()
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("check", queue = "jobs", unique = |task| Build(task.0).key())]
struct Check(u32);

/// Its timestamps follow the paused clock.
fn connect() -> Postrider {
    let env = Env::simulated(1);
    let transport: Arc<dyn Transport> =
        Arc::new(InMemory::connect_to(&Broker::new(env.clone())).unwrap());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
    Postrider::new(&transport).with_store(&store)
}

/// Returns the numbers of the tasks that run, in their order.
async fn run(post: &Postrider, more: impl FnOnce(ServiceBuilder) -> ServiceBuilder) -> Vec<u32> {
    fn note(seen: &Seen, number: u32) -> std::future::Ready<anyhow::Result<()>> {
        seen.lock().unwrap().push(number);
        std::future::ready(Ok(()))
    }
    sleep(SECOND / 2).await;
    let seen = Seen::default();
    let jobs = more(post.service("jobs"))
        .state(seen.clone())
        .task(|seen: State<Seen>, task: Index| note(&seen, task.note))
        .task(|seen: State<Seen>, task: Build| note(&seen, task.0))
        .task(|seen: State<Seen>, task: Check| note(&seen, task.0))
        .worker("jobs", |worker| worker.concurrency(1).prefetch(1));
    let jobs = jobs.start().await.unwrap();
    sleep(90 * SECOND).await;
    jobs.stop().await;
    seen.lock().unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn each_way_to_submit_applies_the_key_within_its_type() {
    let (post, options) = (connect(), SubmitOptions::default);
    let queue = post.work_queue().await.unwrap();
    queue.submit_all(&[10, 11, 20].map(Build)).await.unwrap();
    post.submit(&Build(21)).await.unwrap();
    post.submit(&Check(12)).await.unwrap();
    let _handle = queue.submit_tracked(&Check(13), options()).await.unwrap();

    let first = post.submit(&index("a", 1)).await.unwrap();
    assert!(post.submit_unique(&index("a", 2), options()).await.unwrap().is_duplicate);
    let ids = queue.submit_all(&[index("a", 3), index("b", 4), index("b", 5)]).await.unwrap();
    assert_eq!((ids[0].as_str(), &ids[1]), (first.as_str(), &ids[2]));
    post.commit(post.submit_on_commit(&index("b", 6), options()).await.unwrap().1).await.unwrap();
    let relay = post.service("relay").run_until_idle().await.unwrap();
    relay.check().unwrap();

    assert_eq!(run(&post, |jobs| jobs).await, [1, 4, 10, 20, 12]);
}

#[tokio::test(start_paused = true)]
async fn an_option_of_the_submission_wins() {
    let (post, options) = (connect(), SubmitOptions::default);
    let all = [
        options().with_priority(0),
        options().not_unique(),
        options().unique_until_started("own"),
        options().with_id("chosen"),
    ];
    for (note, options) in (1..).zip(all) {
        post.submit_with(&index("a", note), options).await.unwrap();
    }
    assert_eq!(run(&post, |jobs| jobs).await, [2, 3, 4, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_key_applies_with_a_delay_or_a_time() {
    let (post, options) = (connect(), SubmitOptions::default);
    let time = post.transport().env().timestamp_after(9 * SECOND);
    for (note, options) in (1..).zip([options().with_delay(5 * SECOND), options().at(time)]) {
        post.submit_with(&index("a", note), options.clone()).await.unwrap();
        post.submit_with(&Build(10 + note), options.with_priority(0)).await.unwrap();
    }
    assert_eq!(run(&post, |jobs| jobs).await, [1, 11]);
}

#[tokio::test(start_paused = true)]
async fn a_task_with_a_declared_key_submits_its_next_page() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("import", unique = |_| "all")]
    struct Import(u32);

    async fn import(
        post: Postrider,
        seen: State<Seen>,
        Import(page): Import,
    ) -> anyhow::Result<()> {
        if page < 5 {
            post.submit(&Import(page + 1)).await?;
        }
        sleep(SECOND).await;
        seen.lock().unwrap().push(page);
        Ok(())
    }
    let post = connect();
    post.submit(&Import(1)).await.unwrap();
    let seen = Seen::default();
    let _service = post.service("imports").state(seen.clone()).task(import).start().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(*seen.lock().unwrap(), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn the_work_queue_keeps_its_options_when_the_store_is_set() {
    let post = connect();
    let queue =
        postrider::WorkQueue::builder(post.transport()).max_handles(0).connect().await.unwrap();
    let post =
        Postrider::new(post.transport()).with_work_queue(queue).with_store(post.store().unwrap());
    post.submit(&index("a", 1)).await.unwrap();
    let tracked =
        post.work_queue().await.unwrap().submit_tracked(&Build(1), SubmitOptions::default()).await;
    assert!(tracked.unwrap_err().to_string().contains("max_handles"));
}

#[tokio::test(start_paused = true)]
async fn schedules_and_steps_ignore_the_key() {
    let post = connect();
    let twice = async |saga: Saga, task: Index| {
        let (first, second) = (saga.task(&task).into_future(), saga.task(&task).into_future());
        tokio::try_join!(biased; first, second).map(drop)
    };
    post.saga("1").start(&index("a", 1)).await.unwrap();
    let schedule = Schedule::every("tick", 60 * SECOND).submit(|_| index("a", 2));
    let mut seen = run(&post, |jobs| jobs.saga_fn(twice).schedule(schedule)).await;
    seen.sort_unstable();
    assert!(seen.starts_with(&[1, 1, 2]), "{seen:?}");
}

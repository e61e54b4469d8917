use postrider::{
    DeadLetters,
    dead_letters::{DeadLetterFilter, RedriveOptions},
    saga::SagaStatus,
};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Task)]
#[task("work", output = u32)]
struct Work(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("job", output = u32)]
struct Job(u32);

async fn job(saga: Saga, Job(number): Job) -> Result<u32, HandlerError> {
    saga.task(&Work(number)).undo_step(note, "undo".to_owned()).await
}

async fn work(log: State<Log>, Work(seconds): Work) -> anyhow::Result<u32> {
    sleep(seconds * SECOND).await;
    note(log, "work".to_owned()).await.map(|()| seconds)
}

#[tokio::test(start_paused = true)]
async fn a_task_waits_for_its_worker_and_delays_no_stop() {
    let world = World::new();
    let service = world.start(|it| it.saga_fn(job)).await;
    let saga = world.post.saga("1");
    saga.start(&Job(1)).await.unwrap();
    sleep(20 * MINUTE).await;
    timeout(SECOND, service.stop()).await.unwrap();
    let _service = world.start(|it| it.saga_fn(job).task(work)).await;
    assert_eq!(timeout(3 * SECOND, saga.result()).await.unwrap().unwrap(), 1);
    assert_eq!(world.log.lines(), ["work"]);
}

#[tokio::test(start_paused = true)]
async fn an_undo_follows_the_end_of_the_cancelled_task() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(job).task(work)).await;
    let saga = world.post.saga("1");
    saga.start(&Job(20)).await.unwrap();
    sleep(5 * SECOND).await;
    saga.cancel("no").await.unwrap();
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    sleep(MINUTE).await;
    assert_eq!(world.log.lines().last().unwrap(), "undo");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_saga_takes_its_waiting_task_with_it() {
    let world = World::new();
    let _sagas = world.start(|it| it.saga_fn(job)).await;
    let saga = world.post.saga("1");
    saga.start(&Job(0)).await.unwrap();
    sleep(SECOND).await;
    saga.cancel("no").await.unwrap();
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    let _worker = world.start(|it| it.task(work)).await;
    sleep(MINUTE).await;
    assert_eq!(world.log.lines(), ["undo"]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_without_a_store_ends_the_step_too() {
    let world = World::new();
    let _sagas = world.start(|it| it.saga_fn(job)).await;
    let plain = Postrider::new(world.post.transport()).service("plain").state(world.log.clone());
    let _worker = plain.task(work).start().await.unwrap();
    assert_eq!(in_time(world.post.saga("1").run(&Job(2))).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn after_the_pivot_a_failed_task_waits_for_its_redrive() {
    let world = World::new();
    let job =
        async |saga: Saga, Job(number): Job| anyhow::Ok(saga.pivot().task(&Work(number)).await);
    let refuse = async |_: Work| Err::<u32, _>(HandlerError::rejected("NO", "out of paper"));
    let _sagas = world.start(|it| it.saga_fn(job)).await;
    let broken = world.start(|it| it.task(refuse)).await;
    let saga = world.post.saga("1");
    assert!(problem(in_time(saga.run(&Job(1))).await).contains("out of paper"));
    broken.stop().await;
    let _worker = world.start(|it| it.task(work)).await;
    let dead = DeadLetters::of(world.post.transport(), "work");
    let _report = dead.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(saga.status().await.unwrap().status, SagaStatus::Completed);
}

#[tokio::test(start_paused = true)]
async fn a_purged_task_fails_its_step() {
    let world = World::new();
    let sagas = world.start(|it| it.saga_fn(job)).await;
    let saga = world.post.saga("1");
    saga.start(&Job(1)).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(world.post.transport().purge("work").await.unwrap(), 1);
    sagas.stop().await;
    let _service = world.start(|it| it.saga_fn(job).task(work)).await;
    assert_eq!(code(in_time(saga.result()).await), "MESSAGE_LOST");
}

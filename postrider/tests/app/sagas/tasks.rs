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
    assert_eq!(world.log.lines(), [""; 0], "neither the task nor its undo");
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
    let problem = problem(in_time(saga.run(&Job(1))).await);
    assert!(problem.contains("out of paper") && problem.contains("redrive or rerun"));
    broken.stop().await;
    let _worker = world.start(|it| it.task(work)).await;
    let dead = DeadLetters::of(world.post.transport(), "work");
    let _report = dead.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(saga.status().await.unwrap().status, SagaStatus::Completed);
}

#[tokio::test(start_paused = true)]
async fn a_purged_task_holds_its_saga() {
    let world = World::new();
    let sagas = world.start(|it| it.saga_fn(job)).await;
    let saga = world.post.saga("1");
    saga.start(&Job(1)).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(world.post.transport().purge("work").await.unwrap(), 1);
    sagas.stop().await;
    let _service = world.start(|it| it.saga_fn(job).task(work)).await;
    let error = in_time(saga.result()).await.unwrap_err();
    assert!(error.is_held() && error.to_string().contains("MESSAGE_LOST"), "{error}");
}

async fn redrive(world: &World) {
    let dead = DeadLetters::of(world.post.transport(), "work");
    let _report = dead.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    sleep(MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_redrive_runs_a_failed_task_unless_its_saga_was_undone() {
    let world = World::new();
    let job = async |saga: Saga, Job(tolerates): Job| {
        let result = saga.task(&Work(0)).undo_step(note, "undo".to_owned()).await;
        if tolerates == 1 { Ok(0) } else { result }
    };
    let refuse = async |_: Work| Err::<u32, _>(HandlerError::rejected("NO", "out of paper"));
    let broken = world.start(|it| it.saga_fn(job).task(refuse)).await;
    assert_eq!(code(in_time(world.post.saga("undone").run(&Job(0))).await), "NO");
    in_time(world.post.saga("completed").run(&Job(1))).await.unwrap();
    broken.stop().await;
    let _worker = world.start(|it| it.task(work)).await;
    redrive(&world).await;
    assert_eq!(world.log.lines(), ["work"]);
    let dead = DeadLetters::of(world.post.transport(), "work").list(&DeadLetterFilter::all()).await;
    assert!(dead.unwrap()[0].error().unwrap().contains("no redrive runs it"));
}

#[tokio::test(start_paused = true)]
async fn an_answer_keeps_the_task_from_running() {
    let world = World::new();
    let (sagas, saga) = (world.start(|it| it.saga_fn(job)).await, world.post.saga("1"));
    saga.start(&Job(0)).await.unwrap();
    sleep(SECOND).await;
    sagas.stop().await;
    world.post.saga_client().unwrap().answer("1", 0, &7).await.unwrap();
    let _worker = world.start(|it| it.task(work)).await;
    sleep(MINUTE).await;
    let _sagas = world.start(|it| it.saga_fn(job)).await;
    assert_eq!(in_time(saga.result()).await.unwrap(), 7);
    assert_eq!(world.log.lines(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_result_outlives_its_retention_until_the_saga_has_read_it() {
    let world = World::new();
    let (sagas, saga) = (world.start(|it| it.saga_fn(job)).await, world.post.saga("1"));
    saga.start(&Job(1)).await.unwrap();
    sleep(SECOND).await;
    sagas.stop().await;
    for downtime in [8 * DAY, SECOND] {
        let worker = world.start(|it| it.task(work)).await;
        sleep(2 * MINUTE).await;
        worker.stop().await;
        sleep(downtime).await;
    }
    let _sagas = world.start(|it| it.saga_fn(job)).await;
    assert_eq!(in_time(saga.result()).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_ignores_its_cancellation_is_a_problem_until_it_ends() {
    let world = World::new();
    let job = async |saga: Saga, Job(seconds): Job| {
        tokio::select! {
            done = saga.task(&Work(seconds)) => done,
            () = saga.sleep(SECOND) => Ok(0),
        }
    };
    let (_service, saga) =
        (world.start(|it| it.saga_fn(job).task(work)).await, world.post.saga("1"));
    saga.start(&Job(100)).await.unwrap();
    sleep(MINUTE).await;
    assert!(trouble(&world).await.contains("was cancelled, but has not ended"));
    assert_eq!(in_time(saga.result()).await.unwrap(), 0);
    assert_eq!(trouble(&world).await, "");
}

use futures_util::future::try_join_all;
use postrider::{operations::SagaRepair, saga::SagaStatus};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("part")]
struct Part {
    name: String,
    seconds: u32,
    has_pivot: bool,
}

fn quick(name: &str) -> Part {
    Part { name: name.to_owned(), seconds: 0, has_pivot: false }
}

async fn part(saga: Saga, Part { name, seconds, has_pivot }: Part) -> Result<(), HandlerError> {
    saga.step("do", note, format!("do {name}")).undo_step(note, format!("undo {name}")).await?;
    match has_pivot {
        true => saga.pivot().sleep(seconds * SECOND).await,
        false => saga.sleep(seconds * SECOND).await,
    }
    Ok(())
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("whole", output = String)]
struct Whole;

#[tokio::test(start_paused = true)]
async fn a_failure_undoes_the_children_that_have_succeeded_in_reverse_order() {
    let world = World::new();
    let whole = async |saga: Saga, _: Whole| {
        saga.child(&quick("a")).await?;
        saga.step("own", note, "do own".to_owned()).undo_step(note, "undo own".to_owned()).await?;
        saga.child(&quick("b")).await?;
        // Longer than the retention of the children.
        saga.sleep(3 * MINUTE).await;
        Err::<String, _>(HandlerError::rejected("NO", "no"))
    };
    let _service =
        world.start(|it| it.saga_fn(whole).saga_fn(part).sagas(|it| it.retention(MINUTE))).await;
    assert_eq!(code(in_time(world.post.saga("1").run(&Whole)).await), "NO");
    assert_eq!(world.log.lines(), ["do a", "do own", "do b", "undo b", "undo own", "undo a"]);
    sleep(3 * MINUTE).await;
    assert_eq!(world.store.count_items("finished_saga").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_waits_for_children_and_spares_detached_ones() {
    let world = World::new();
    let whole = async |saga: Saga, _: Whole| {
        let free = saga.child(&Part { seconds: 100, ..quick("detached") }).detached().await;
        saga.set_status(&free);
        let parts = [
            Part { seconds: 1_000, ..quick("slow") },
            Part { seconds: 30, has_pivot: true, ..quick("pivot") },
        ];
        try_join_all(parts.iter().map(|it| saga.child(it))).await?;
        Ok::<_, HandlerError>(free)
    };
    let _service = world.start(|it| it.saga_fn(whole).saga_fn(part)).await;
    let saga = world.post.saga("1");
    saga.start(&Whole).await.unwrap();
    sleep(5 * SECOND).await;
    saga.cancel("no").await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(saga.status().await.unwrap().status, SagaStatus::Compensating);
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    let detached = world.post.saga::<Part>(saga.own_status::<String>().await.unwrap().unwrap());
    in_time(detached.result()).await.unwrap();
    assert_eq!(detached.status().await.unwrap().parent_id(), Some("1"));
    assert_eq!(world.log.lines()[3..], ["undo slow"]);
}

#[tokio::test(start_paused = true)]
async fn a_child_that_loses_a_race_is_undone() {
    let world = World::new();
    let whole = async |saga: Saga, _: Whole| {
        tokio::select! {
            _ = saga.child(&Part { seconds: 100, ..quick("slow") }) => anyhow::Ok("child".to_owned()),
            () = saga.sleep(10 * SECOND) => Ok("timeout".to_owned()),
        }
    };
    let _service = world.start(|it| it.saga_fn(whole).saga_fn(part)).await;
    assert_eq!(in_time(world.post.saga("1").run(&Whole)).await.unwrap(), "timeout");
    assert_eq!(world.log.lines(), ["do slow", "undo slow"]);
}

#[derive(Serialize, Deserialize, Request)]
#[request("run_part", service = "flows")]
struct RunPart(String);

async fn run_part(post: Postrider, RunPart(id): RunPart) -> Result<(), HandlerError> {
    Ok(post.saga(format!("{id}/part")).run(&Part { seconds: 2, ..quick(&id) }).await?)
}

#[tokio::test(start_paused = true)]
async fn parents_leave_their_places_to_their_children() {
    for way in ["child", "run", "call"] {
        let world = World::new();
        let whole = move |saga: Saga, _: Whole| async move {
            let request = RunPart(saga.id().to_owned());
            let run = async |post: Postrider, id: String| run_part(post, RunPart(id)).await;
            match way {
                "child" => saga.child(&Part { seconds: 2, ..quick("a") }).await?,
                "run" => saga.step("run", run, request.0).await?,
                _ => saga.request(&request).await?,
            }
            Ok::<_, HandlerError>(String::new())
        };
        let _service = world
            .start(|it| {
                it.saga_fn(whole).saga_fn(part).method(run_part).sagas(|it| it.max_active(2))
            })
            .await;
        let parents =
            (0..6).map(async |number| world.post.saga(number.to_string()).run(&Whole).await);
        timeout(MINUTE, try_join_all(parents)).await.expect(way).unwrap();
        assert_eq!(world.log.lines().len(), 6);
    }
}

#[tokio::test(start_paused = true)]
async fn a_child_without_a_function_is_stuck_and_can_be_cancelled() {
    let world = World::new();
    let whole = async |saga: Saga, _: Whole| saga.child(&quick("a")).await.map(|()| String::new());
    let _service = world.start(|it| it.saga_fn(whole)).await;
    let saga = world.post.saga("1");
    saga.start(&Whole).await.unwrap();
    sleep(3 * MINUTE).await;
    let trouble = world.post.saga_client().unwrap().trouble(1).await.unwrap();
    assert!(trouble.sagas[0].problem.as_ref().unwrap().contains("no saga function 'part'"));
    saga.cancel("no").await.unwrap();
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
}

#[tokio::test(start_paused = true)]
async fn a_child_is_undone_if_its_result_cannot_be_decoded() {
    let world = World::new();
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("part", output = String)]
    struct Changed(Part);

    let changed = async |saga: Saga, Changed(it): Changed| {
        part(saga, it).await.map(|()| "a new result".to_owned())
    };
    let whole = async |saga: Saga, _: Whole| saga.child(&quick("a")).await.map(|()| String::new());
    let _service = world.start(|it| without_holds(it).saga_fn(whole).saga_fn(changed)).await;
    assert_eq!(code(in_time(world.post.saga("1").run(&Whole)).await), "UNDECODABLE");
    assert_eq!(world.log.lines(), ["do a", "undo a"]);
}

#[tokio::test(start_paused = true)]
async fn a_child_that_has_undone_itself_gets_no_second_undo() {
    // It fails, or it is cancelled before that.
    for seconds in [0, 100] {
        let world = World::new();
        let failing = async |saga: Saga, it: Part| {
            part(saga, it).await?;
            Err::<(), _>(HandlerError::internal("no"))
        };
        let whole = move |saga: Saga, _: Whole| async move {
            tokio::select! {
                done = saga.child(&Part { seconds, ..quick("a") }).undo_step(note, "refund".to_owned()) => done?,
                () = saga.sleep(10 * SECOND) => {}
            }
            Ok::<_, HandlerError>(String::new())
        };
        let _service = world.start(|it| it.saga_fn(whole).saga_fn(failing)).await;
        assert_eq!(in_time(world.post.saga("1").run(&Whole)).await.is_ok(), seconds > 0);
        assert_eq!(world.log.lines(), ["do a", "undo a"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_takes_the_chosen_id_of_an_undone_child() {
    let world = World::new();
    let whole = async |saga: Saga, _: Whole| {
        saga.child(&Part { seconds: 10, ..quick("a") }).id("chosen").await.map(|()| String::new())
    };
    let _service = world.start(|it| it.saga_fn(whole).saga_fn(part)).await;
    let saga = world.post.saga("1");
    saga.start(&Whole).await.unwrap();
    sleep(SECOND).await;
    saga.cancel("no").await.unwrap();
    in_time(saga.result()).await.unwrap_err();
    assert_eq!(code(in_time(world.post.saga("2").run(&Whole)).await), "SAGA_EXISTS");
    let restart = world.post.saga_client().unwrap().restart("1").await.unwrap();
    in_time(world.post.saga::<Whole>(restart).result()).await.unwrap();
    assert_eq!(world.log.lines(), ["do a", "undo a", "do a"]);
}

#[tokio::test(start_paused = true)]
async fn the_wait_of_a_new_run_for_a_child_past_its_pivot_is_reported() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("twice")]
    struct Twice(bool);

    let world = World::new();
    let twice = async |saga: Saga, Twice(is_first): Twice| {
        if !is_first {
            return Ok(());
        }
        tokio::select! {
            _ = saga.child(&Part { seconds: 600, has_pivot: true, ..quick("a") }) => {}
            () = saga.sleep(SECOND) => {}
        }
        saga.continue_as(&Twice(false)).await
    };
    let _service = world.start(|it| it.saga_fn(twice).saga_fn(part)).await;
    world.post.saga("1").start(&Twice(true)).await.unwrap();
    sleep(3 * MINUTE).await;
    assert!(trouble(&world).await.contains("has passed its pivot"));
    sleep(10 * MINUTE).await;
    assert_eq!(trouble(&world).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_repair_finds_the_children_of_earlier_runs_and_of_finished_children() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("tree")]
    enum Tree {
        FirstRun,
        SecondRun,
        Child,
    }

    async fn tree(saga: Saga, stage: Tree) -> Result<(), HandlerError> {
        let slow = Part { seconds: 1_000, ..quick("slow") };
        match stage {
            Tree::FirstRun => {
                saga.child(&slow).id(format!("chosen by {}", saga.id())).detached().await;
                return saga.continue_as(&Tree::SecondRun).await;
            }
            Tree::SecondRun => {
                saga.child(&Tree::Child).await?;
                saga.sleep(DAY).await;
            }
            Tree::Child => drop(saga.child(&slow).detached().await),
        }
        Ok(())
    }

    let world = World::new();
    let _service = world.start(|it| it.saga_fn(tree).saga_fn(part)).await;
    for id in ["a", "b"] {
        world.post.saga(id).start(&Tree::FirstRun).await.unwrap();
    }
    sleep(5 * SECOND).await;
    let client = world.post.saga_client().unwrap();
    assert_eq!(client.repair_children("a", &SagaRepair::Pause).await.unwrap(), 2);
    for (id, counts) in [("a", (0, 2)), ("b", (2, 0))] {
        let attached = client.attached(id).await.unwrap();
        assert_eq!((attached.children, attached.paused_children), counts);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_keeps_the_result_of_a_step_before_the_end_or_a_child() {
    for has_child in [false, true] {
        let world = World::new();
        let operator = world.post.clone();
        let step = move |log: State<Log>, line: String| {
            let operator = operator.clone();
            async move {
                operator.saga_client()?.pause("1").await?;
                note(log, line).await
            }
        };
        let whole = move |saga: Saga, _: Whole| {
            let step = step.clone();
            async move {
                saga.step("own", step, "do own".to_owned()).await?;
                if has_child {
                    saga.child(&quick("a")).await?;
                }
                Ok::<_, HandlerError>(String::new())
            }
        };
        let _service = world.start(|it| it.saga_fn(whole).saga_fn(part)).await;
        let saga = world.post.saga("1");
        saga.start(&Whole).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(world.log.lines(), ["do own"]);
        world.post.saga_client().unwrap().resume("1").await.unwrap();
        in_time(saga.result()).await.unwrap();
        assert_eq!(world.log.lines().len(), 1 + usize::from(has_child));
    }
}

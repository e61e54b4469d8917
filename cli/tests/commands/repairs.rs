//! Selections, their records, purges and restores, with one file as broker and store.

use postrider::{RunningService, prelude::*, saga::SagaStatus};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;

use crate::{fail, output, run};

const HOUR: Duration = Duration::from_secs(3_600);
const FAILS_AFTER_PIVOT: u32 = u32::MAX - 1;

#[derive(Serialize, Deserialize, Task)]
#[task("double", output = u32, stored)]
struct Double(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order", output = u32)]
struct Order(u32);

struct World {
    post: Postrider,
    url: String,
    _folder: TempDir,
}

impl World {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("shop.db").display());
        Self { post: Postrider::open(&url).await.unwrap(), url, _folder: folder }
    }

    async fn serve(&self) -> RunningService {
        let double = async |Double(number): Double| {
            number
                .checked_mul(2)
                .ok_or(HandlerError::unsupported("too large").with_code("NOT_CONFIGURED"))
        };
        let order = async |saga: Saga, Order(number): Order| match number {
            FAILS_AFTER_PIVOT => Ok(saga.pivot().task(&Double(number)).await),
            _ => saga.task(&Double(number)).await,
        };
        let service = self.post.service("shop").task(double).saga_fn(order);
        service.sagas(|it| it.hold_failures(HOUR)).start().await.unwrap()
    }

    async fn delay(&self, id: &str) -> TaskId<Double> {
        let options = SubmitOptions::default().with_id(id).with_delay(HOUR);
        self.post.submit_with(&Double(1), options).await.unwrap()
    }

    /// `+` stands for the option of the broker.
    fn words<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let word = |word| if word == "+" { vec!["--broker", &*self.url] } else { vec![word] };
        line.split(' ').flat_map(word).chain(["--store", &*self.url]).collect()
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        run(&self.words(line))
    }

    async fn reaches(&self, id: &str, status: SagaStatus) {
        let saga = self.post.saga::<Order>(id);
        eventually_async(async || saga.status().await.unwrap(), |it| it.status == status).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_selection_is_counted_confirmed_and_recorded() {
    let world = World::new().await;
    let (first, _second) = (world.delay("a").await, world.delay("b").await);
    for line in [
        "tasks run-now",
        "tasks run-now --yes",
        "tasks run-now a --all",
        "sagas delete --id  --yes",
    ] {
        fail(2, &world.words(line));
    }
    let refusal = fail(1, &world.words("tasks run-now --status queued --type double"));
    assert!(refusal.contains("2 selected (a, b). Nothing was changed; add --yes"), "{refusal}");

    assert_eq!(world.run("tasks replace a --payload 217 --yes +"), "changed\n");
    assert_eq!(
        world.run("tasks run-now --status queued --since 1h --first 1 --yes --reason late +"),
        "1 of 1 changed\n"
    );
    let repeat = output(&world.words("tasks run-now --status queued --yes"));
    assert!(
        String::from_utf8_lossy(&repeat.stdout).starts_with("1 skipped, because it is due already")
    );
    assert_eq!(repeat.status.code(), Some(1));

    let _service = world.serve().await;
    assert_eq!(world.post.result(&first).await.unwrap(), 434);
    assert!(
        fail(1, &world.words("tasks reschedule a --at 2h")).contains("too late: the task is done")
    );
    let changes: Value = serde_json::from_str(&world.run("changes --subject a --json")).unwrap();
    let texts = |key: &str| {
        changes.as_array().unwrap().iter().map(|it| it[key].to_string()).collect::<Vec<_>>()
    };
    assert_eq!(texts("succeeded")[..3], ["false", "true", "true"]);
    assert_eq!((&*texts("who")[1], &*texts("why")[1]), ("\"ann\"", "\"late\""));
    assert!(
        !texts("what")[2].contains("217") && !texts("what")[2].contains("sqlite:"),
        "{changes}"
    );
    assert!(world.run("tasks status a").contains("late"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_says_that_it_repeats_no_task() {
    let world = World::new().await;
    let service = world.serve().await;
    world.post.saga("a").start(&Order(FAILS_AFTER_PIVOT)).await.unwrap();
    world.reaches("a", SagaStatus::Stuck).await;
    service.stop().await;
    let status = String::from_utf8(output(&world.words("status +")).stdout).unwrap();
    assert!(status.contains("sagas show a") && !status.contains("sagas retry"), "{status}");
    assert!(world.run("sagas retry a").contains("does not repeat the failed task"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_names_the_child_that_is_held() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("basket", output = u32)]
    struct Basket;

    let world = World::new().await;
    let _service = world.serve().await;
    let basket = async |saga: Saga, _: Basket| saga.child(&Order(u32::MAX)).id("refund").await;
    let _baskets = world.post.service("baskets").saga_fn(basket).start().await.unwrap();
    world.post.saga("a").start(&Basket).await.unwrap();
    eventually_async(async || world.run("sagas list --status held"), |it| it.contains("refund"))
        .await;
    let error = fail(1, &world.words("sagas retry a"));
    assert!(error.contains("but its child 'refund' needs the repair: "), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_question_counts_only_the_sagas_that_would_change() {
    let world = World::new().await;
    let _service = world.serve().await;
    for (id, number) in
        [("order-1", u32::MAX), ("order-1/b", FAILS_AFTER_PIVOT), ("order-17", u32::MAX)]
    {
        world.post.saga(id).start(&Order(number)).await.unwrap();
        world.reaches(id, SagaStatus::Stuck).await;
    }
    let refusal = fail(1, &world.words("sagas cancel --id order-1"));
    assert!(
        refusal.starts_with("warning: 1 left out, because the saga has succeeded or passed"),
        "{refusal}"
    );
    assert!(refusal.contains("1 selected (order-1)"), "{refusal}");
    assert!(fail(1, &world.words("sagas cancel order-1/b")).contains("passed its pivot"));

    let cancelled = output(&world.words("sagas cancel --id order-1 --yes"));
    assert!(cancelled.stderr.ends_with(b"1 of 2 changed, 1 skipped\n"), "{cancelled:?}");
    world.reaches("order-1", SagaStatus::Compensated).await;
    assert!(world.run("sagas list --status held").contains("order-17"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_sagas_are_paused_answered_restarted_and_deleted() {
    let world = World::new().await;
    let _service = world.serve().await;
    for id in ["a", "b"] {
        world.post.saga(id).start(&Order(u32::MAX)).await.unwrap();
        world.reaches(id, SagaStatus::Stuck).await;
    }
    assert_eq!(world.run("sagas pause b"), "paused b\n");
    let status = String::from_utf8(output(&world.words("status +")).stdout).unwrap();
    let suggests = |command| status.contains(&format!("postrider sagas {command}"));
    assert!(suggests("show a") && suggests("show b") && !suggests("retry"), "{status}");
    assert_eq!(output(&world.words("sagas retry a")).status.code(), Some(1));
    let answer = "sagas answer --status held --step double --code NOT_CONFIGURED --result 5 --yes";
    assert_eq!(world.run(answer), "1 of 1 changed\n");
    world.reaches("a", SagaStatus::Completed).await;
    assert_eq!(world.run("sagas resume --all --yes"), "1 of 1 changed\n");
    world.run("sagas signal b approve");
    world.run("sagas cancel b --reason hopeless --yes");
    world.reaches("b", SagaStatus::Compensated).await;

    assert_eq!(output(&world.words("sagas restart --all --yes")).status.code(), Some(1));
    let restarted = world.run("sagas restart b");
    assert!(output(&world.words("sagas restart b")).stderr.ends_with(b"not sent again: approve\n"));
    assert_eq!(world.run("sagas restart b"), restarted);
    let shown = world.run("sagas show b");
    assert!(shown.contains("b/restart-") && shown.contains("sagas pause b"), "{shown}");
    assert_eq!(world.run("sagas delete --status completed --yes"), "1 of 1 changed\n");
    assert_eq!(world.post.saga("a").run(&Order(4)).await.unwrap(), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_includes_the_children_and_counts_what_goes_on() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("nest", output = u32)]
    struct Nest(u32);

    let nest = async |saga: Saga, Nest(depth): Nest| match depth {
        0 => saga.task(&Double(1)).await,
        _ => saga.child(&Nest(depth - 1)).id(format!("{}-", saga.id())).await,
    };
    let world = World::new().await;
    let _service = world.post.service("nests").saga_fn(nest).start().await.unwrap();
    world.post.saga("a").start(&Nest(2)).await.unwrap();
    eventually_async(async || world.run("tasks list"), |it| it.contains("queued")).await;

    let tasks = "tasks that go on: 1; only a pause of their workers stops them\n";
    assert_eq!(world.run("sagas pause a"), format!("paused a\n{tasks}"));
    let shown: Value = serde_json::from_str(&world.run("sagas show a --json")).unwrap();
    assert_eq!(shown["troubled_children"][1]["id"], "a--");
    assert!(world.run("sagas show a").contains("CHILD"));
    for line in ["sagas cancel a", "sagas cancel --id a --first 1"] {
        let refusal = fail(1, &world.words(line));
        assert!(refusal.starts_with("warning: paused children: 2."), "{refusal}");
    }

    let _worker = world.serve().await;
    world.run("sagas resume a");
    assert_eq!(world.post.saga::<Nest>("a").result().await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_selected_by_age() {
    let world = World::new().await;
    let _service = world.serve().await;
    world
        .post
        .submit_with(&Double(u32::MAX), SubmitOptions::default().with_id("big"))
        .await
        .unwrap();
    let list =
        |option, age| run(&["dead-letters", "list", "double", "--broker", &world.url, option, age]);
    eventually_async(async || list("--since", "1h"), |it| it.contains("big")).await;
    assert!(!list("--before", "1h").contains("big"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_asks_first() {
    let world = World::new().await;
    world.post.submit(&Double(1)).await.unwrap();
    let refusal = fail(1, &world.words("purge double +"));
    assert!(refusal.contains("1 messages wait in 'double'"), "{refusal}");
    assert!(fail(1, &world.words("purge doubel --yes +")).contains("there is no queue"));
    assert!(world.run("purge double --yes +").starts_with("1 deleted"));
    assert_eq!(world.post.transport().queue_info("double").await.unwrap().unwrap().ready, 0);
    assert!(world.run("changes --subject double").contains("1 deleted"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_broker_gets_the_delayed_tasks_of_the_store() {
    let (world, empty) = (World::new().await, World::new().await);
    world.delay("a").await;
    empty.serve().await.stop().await;
    let restore = |command| ["restore", command, "--store", &world.url, "--broker", &empty.url];
    assert!(fail(1, &restore("repair")).contains("the store belongs to"));
    run(&[
        "tenants",
        "switch-broker",
        "--force",
        "--yes",
        "--store",
        &world.url,
        "--broker",
        &empty.url,
    ]);
    assert!(fail(1, &restore("repair")).contains("declare the restore first"));
    world.run("restore declare broker");
    assert_eq!(output(&restore("check")).status.code(), Some(1));
    assert!(run(&restore("repair")).contains("repaired"));
    assert_eq!(
        empty.post.transport().queue_info("double").await.unwrap().unwrap().delayed,
        Some(1)
    );
    run(&restore("check"));
}

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider::{
    Context, HandlerError, RpcServer, Saga, Sagas,
    saga::{RunningSagas, SagaInfo, SagaStatus},
};
use postrider_testkit::saga::replay;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::{fail, run};

async fn take_order(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<()>("shop", "reserve", &order).undo_named("release", &order).await?;
    let saga = saga.pivot();
    Ok(saga.call_named("shop", "ship", &order).await)
}

async fn approve(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<()>("shop", "reserve", &order).undo_named("release", &order).await?;
    saga.signal("decision").await
}

async fn print(saga: Saga, (): ()) -> Result<(), HandlerError> {
    let saga = saga.pivot();
    saga.run("print", |_| async { Err::<(), _>(HandlerError::transient("no paper")) }).await;
    Ok(())
}

/// A service that refuses to ship until it is repaired, and never releases a reservation.
struct World {
    sagas: RunningSagas,
    is_repaired: Arc<AtomicBool>,
    store: String,
    _service: postrider::Running,
    _folder: TempDir,
}

impl World {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("shop.db").display());
        let transport = crate::test_broker("memory://");
        let store = postrider::store(&url).await.unwrap();
        let is_repaired = Arc::new(AtomicBool::new(false));
        let can_ship = Arc::clone(&is_repaired);
        let service = RpcServer::new("shop")
            .method_named("reserve", |_: u64, _: Context| async { Ok(()) })
            .method_named("release", |_: u64, _: Context| async {
                Err::<(), _>(HandlerError::rejected("SOLD", "the goods are sold"))
            })
            .method_named("ship", move |order: u64, _: Context| {
                let can_ship = can_ship.load(Ordering::Relaxed);
                async move {
                    if can_ship {
                        return Ok(format!("parcel {order}"));
                    }
                    Err(HandlerError::rejected("NO_ADDRESS", "the address is missing"))
                }
            })
            .idempotent_with(&store)
            .start(&transport)
            .await
            .unwrap();
        let sagas = Sagas::new(&transport, &store).on("take_order", take_order);
        let sagas =
            sagas.on("approve", approve).on("print", print).function(family).start().await.unwrap();
        Self { sagas, is_repaired, store: url, _service: service, _folder: folder }
    }

    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        run(&[&["sagas", "--store", &self.store], arguments].concat())
    }

    async fn wait_for(&self, saga: &str, status: SagaStatus) -> SagaInfo {
        let reached = async {
            loop {
                match self.sagas.status(saga).await.unwrap() {
                    Some(info) if info.status == status => return info,
                    _ => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        timeout(Duration::from_secs(30), reached).await.expect("the saga has this status")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_saga_completes_after_a_retry() {
    let world = World::start().await;
    world.sagas.start_saga("take_order", "order-7", &7).await.unwrap();
    world.wait_for("order-7", SagaStatus::Stuck).await;

    let list = world.run(&["list", "--status", "stuck"]);
    let mut lines = list.lines();
    assert!(lines.next().unwrap().starts_with("SAGA     NAME        STATUS  STARTED"), "{list}");
    assert!(lines.next().unwrap().starts_with("order-7  take_order  stuck   2"), "{list}");
    let saga = world.run(&["show", "order-7"]);
    assert!(saga.contains("NO_ADDRESS: the address is missing"), "{saga}");
    assert!(saga.contains("\n0     completed  shop.reserve 7  null\n"), "{saga}");
    assert!(saga.contains("\n1     running    shop.ship 7\n"), "{saga}");

    world.is_repaired.store(true, Ordering::Relaxed);
    world.run(&["retry", "order-7"]);
    world.wait_for("order-7", SagaStatus::Completed).await;

    let saga: Value = serde_json::from_str(&world.run(&["show", "order-7", "--json"])).unwrap();
    assert_eq!((&saga["status"], &saga["result"]), (&json!("completed"), &json!("parcel 7")));
    assert_eq!(saga["steps"][1]["result"], "parcel 7");
    replay(take_order, &world.run(&["export", "order-7"]));
    let error = fail(1, &["sagas", "retry", "order-7", "--store", &world.store]);
    assert!(error.contains("See its steps with `postrider sagas show order-7`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_does_the_work_of_steps_by_hand() {
    let world = World::start().await;
    world.sagas.start_saga("take_order", "order-8", &8).await.unwrap();
    world.wait_for("order-8", SagaStatus::Stuck).await;
    world.run(&["answer", "order-8", "1", "\"sent by hand\"", "--yes"]);
    let order = world.wait_for("order-8", SagaStatus::Completed).await;
    assert_eq!(order.result, Some(Ok("sent by hand".into())));

    world.sagas.start_saga("approve", "order-9", &9).await.unwrap();
    world.run(&["cancel", "order-9", "--reason", "the shop is closed", "--yes"]);
    world.wait_for("order-9", SagaStatus::Stuck).await;
    world.run(&["skip", "order-9", "0", "--yes"]);
    world.wait_for("order-9", SagaStatus::Compensated).await;
    let list = world.run(&["list", "--status", "compensated"]);
    assert!(list.contains("CANCELLED: the shop is closed"), "{list}");
    let shown = world.run(&["show", "order-9"]);
    assert!(shown.contains("\n0     undo skipped  "), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_sagas_by_name_and_page() {
    let world = World::start().await;
    for order in 1..=3 {
        world.sagas.start_saga("approve", &format!("order-{order}"), &order).await.unwrap();
    }
    world.sagas.start_saga("take_order", "order-0", &0).await.unwrap();
    let ids = |arguments: &[&str]| {
        let list = world.run(&[&["list", "--json"], arguments].concat());
        let list: Vec<Value> = serde_json::from_str(&list).unwrap();
        list.iter().map(|saga| saga["id"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(ids(&["--name", "approve", "--max", "2"]), ["order-1", "order-2"]);
    assert_eq!(ids(&["--after", "order-2"]), ["order-3"]);
    let page = world.run(&["list", "--max", "1"]);
    assert!(page.ends_with("For more, add: --after 'order-0'\n"), "{page}");
    let newest = ["sagas", "--store", &world.store, "list", "--json", "--max=1", "--newest-first"];
    let hint = String::from_utf8(crate::output(&newest).stderr).unwrap();
    let cursor = hint.trim_end().strip_prefix("For more, add: --after ").expect(&hint);
    assert_eq!(ids(&["--newest-first", "--after", cursor]).len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_saga_is_listed_with_the_others() {
    let world = World::start().await;
    world.sagas.start_saga("approve", "order-7", &7).await.unwrap();
    let broken = postrider::store::ItemChange::put("saga", "order-6", "garbage");
    let store = postrider::store(&world.store).await.unwrap();
    store.commit(postrider::Changes::new().item(broken)).await.unwrap();

    let list = world.run(&["list"]);
    let lines: Vec<_> = list.lines().collect();
    assert!(
        lines[1].starts_with("order-6") && lines[1].contains("cannot decode the saga"),
        "{list}"
    );
    assert!(lines[2].starts_with("order-7  approve  running"), "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_no_saga_by_the_beginning_of_its_id() {
    let world = World::start().await;
    world.sagas.start_saga("approve", "signup-anna", &7).await.unwrap();
    let changes: [&[&str]; 5] =
        [&["cancel"], &["retry"], &["skip", "0"], &["answer", "0", "1"], &["signal", "decision"]];
    for change in changes {
        let start = ["sagas", "--store", &world.store, change[0], "signup-ann"];
        let error = fail(1, &[&start, &change[1..]].concat());
        assert!(error.ends_with("Did you mean 'signup-anna'?\n"), "{error}");
    }
    assert!(world.run(&["show", "signup-ann"]).contains("signup-anna"));
    world.sagas.start_saga("approve", "order-12", &7).await.unwrap();
    let error = fail(1, &["sagas", "--store", &world.store, "show", "order-1"]);
    assert!(error.ends_with("Did you mean 'order-12'?\n"), "{error}");
    world.run(&["signal", "signup-anna", "decision", "\"yes\""]);
    let saga = world.wait_for("signup-anna", SagaStatus::Completed).await;
    assert_eq!(saga.result, Some(Ok("yes".into())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signals_the_saga_with_a_unique_prefix_on_request() {
    let world = World::start().await;
    for id in ["order-1", "order-12", "order-2's"] {
        world.sagas.start_saga("approve", id, &7).await.unwrap();
    }
    let refusal =
        |arguments: &[&str]| fail(1, &[&["sagas", "--store", &world.store], arguments].concat());
    let ambiguous = refusal(&["signal", "order", "decision", "\"no\""]);
    assert!(ambiguous.contains("'order-1', 'order-12', 'order-2's'"), "{ambiguous}");
    let advice = refusal(&["retry", "order-2", "--abbreviated"]);
    assert!(advice.contains(r"`postrider sagas show 'order-2'\''s'`"), "{advice}");

    world.run(&["signal", "order-1", "decision", "\"exact\""]);
    let stored = world.run(&["signal", "--abbreviated", "order-2", "decision", "\"prefix\""]);
    assert!(stored.ends_with("order-2's\n"), "{stored}");
    for (id, result) in [("order-1", "exact"), ("order-2's", "prefix")] {
        assert_eq!(world.wait_for(id, SagaStatus::Completed).await.result, Some(Ok(result.into())));
    }
    let list = world.run(&["list", "--id", "order-1"]);
    assert!(
        list.contains("order-1   approve  completed")
            && list.contains("order-12  approve  running"),
        "{list}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shows_a_step_that_keeps_failing_after_the_pivot() {
    let world = World::start().await;
    world.sagas.start_saga("print", "label-7", &()).await.unwrap();
    let fails = async {
        while world.sagas.trouble(1).await.unwrap().failing == 0 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), fails).await.expect("two failed attempts");
    for arguments in [&["list"][..], &["list", "--status", "failing"], &["show", "label"]] {
        let text = world.run(arguments);
        assert!(text.contains("step 0 has failed in") && text.contains("no paper"), "{text}");
    }
    assert!(world.run(&["list", "--status", "stuck"]).contains("see --status failing"));
    let saga: Value = serde_json::from_str(&world.run(&["show", "label", "--json"])).unwrap();
    assert!(saga["steps"][0]["failed_attempts"][0]["attempts"].as_u64() > Some(1), "{saga}");
}

#[derive(Serialize, Deserialize, postrider::prelude::Saga)]
#[saga("family")]
struct Family(bool);

#[derive(Serialize, Deserialize, postrider::prelude::Task)]
#[task("chore")]
struct Chore;

async fn family(saga: Saga, Family(is_parent): Family) -> Result<(), HandlerError> {
    if is_parent {
        saga.set_status(&"<busy>");
        saga.task(&Chore).detached().await;
        saga.child(&Family(false)).await?;
        saga.signal::<()>("end").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shows_children_tasks_and_unread_signals() {
    let world = World::start().await;
    world.sagas.saga("p").start(&Family(true)).await.unwrap();
    for name in ["misspelt", "end"] {
        world.run(&["signal", "p", name]);
    }
    world.wait_for("p", SagaStatus::Completed).await;
    let text = world.run(&["show", "p"]);
    for part in [
        "\"<busy>\"",
        "never read    signal 'misspelt'",
        "0     completed",
        "task     postrider.saga.",
        "saga     p/",
    ] {
        assert!(text.contains(part), "{text}");
    }
    let parent: Value = serde_json::from_str(&world.run(&["show", "p", "--json"])).unwrap();
    assert_eq!(parent["unread_signals"], json!([{ "name": "misspelt", "value": null }]));
    let child = world.run(&["show", parent["steps"][1]["started_id"].as_str().unwrap(), "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&child).unwrap()["parent"], "p");
    replay(family, &world.run(&["export", "p"]));
}

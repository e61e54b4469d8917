//! What operators see of sagas.

use std::sync::Arc;

use futures_util::FutureExt;
use postrider_core::ErrorKind;
use postrider_patterns::{
    Changes, HandlerError, Store,
    saga::{SagaClient, SagaFilter, SagaQuery, SagaStatus},
    store::{ItemChange, ItemQuery},
};
use tokio::time::sleep;

use super::{DAY, MINUTE, SECOND, World, wait_for};
use crate::support::test_store::{Point, test_store};

const MARK: &str = "postrider.failing_saga";
const ATTEMPTS: &str = "postrider.failed_attempts";

fn fail(world: &World, method: &'static str) {
    world.services.set(method, || async { Err(HandlerError::transient("no truck")) });
}

async fn ids(client: &SagaClient, filter: &str, prefix: &str) -> Vec<String> {
    let mut query = SagaQuery::new(filter.parse().unwrap(), 2).with_prefix(prefix);
    let mut ids = Vec::new();
    loop {
        let page = client.page(&query).await.unwrap();
        assert!(page.sagas.len() == 2 || page.next.is_none(), "{page:?}");
        ids.extend(page.sagas.into_iter().map(|info| info.id));
        let Some(next) = page.next else { return ids };
        query.after = next;
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_that_keeps_failing_after_the_pivot_shows_its_error_until_it_succeeds() {
    let world = World::new().await;
    fail(&world, "ship");
    let sagas = world.sagas_without_events().retention(MINUTE * 60).start().await.unwrap();
    sagas.start_saga("take_order", "7", &7).await.unwrap();
    sleep(SECOND / 4).await;
    assert_eq!(sagas.trouble(9).await.unwrap().failing, 0, "one failure needs no attention");
    sleep(3 * SECOND).await;
    let trouble = sagas.trouble(9).await.unwrap();
    assert_eq!((trouble.stuck, trouble.failing), (0, 1));
    let problem = trouble.sagas[0].trouble().unwrap();
    assert!(problem.starts_with("step 3 has failed") && problem.ends_with("no truck"), "{problem}");

    // The saga waits in the store between its attempts, and the next instance continues the count.
    sleep(MINUTE).await;
    let failing = async |sagas: &SagaClient| {
        let page = sagas.page(&SagaQuery::new(SagaFilter::Unfinished, 9)).await.unwrap();
        page.sagas[0].failing.clone().unwrap()
    };
    let before = failing(&sagas).await;
    sagas.stop(SECOND).await;
    let sagas = world.sagas_without_events().retention(MINUTE * 60).start().await.unwrap();
    sleep(20 * MINUTE).await;
    let after = failing(&sagas).await;
    assert!(after.count > before.count + 10 && after.since == before.since, "{after:?}");

    world.services.repair("ship");
    wait_for(&sagas, "7", SagaStatus::Completed).await;
    assert_eq!(world.store.count_items(MARK).await.unwrap(), 0);
    sleep(50 * MINUTE).await;
    let details = sagas.details("7").await.unwrap().unwrap();
    assert!(details.info.failing.is_none() && details.attempts[0].count >= after.count);
    sleep(120 * MINUTE).await;
    assert_eq!(world.store.count_items(ATTEMPTS).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_failing_undo_is_reported_as_failing_and_then_as_stuck() {
    let world = World::new().await;
    world.services.reject("charge");
    fail(&world, "cancel");
    let sagas = world.start().await;
    sagas.start_saga("take_order", "7", &7).await.unwrap();
    sleep(5 * SECOND).await;
    let trouble = sagas.trouble(9).await.unwrap();
    assert!(trouble.sagas[0].trouble().unwrap().starts_with("the undo of step 0 has failed"));
    wait_for(&sagas, "7", SagaStatus::Stuck).await;
    let counts = sagas.counts().await.unwrap();
    assert_eq!((counts.stuck, counts.failing, counts.unfinished()), (1, 0, 1));
    let attempts = sagas.details("7").await.unwrap().unwrap().attempts;
    assert_eq!(attempts.iter().map(|it| (it.step, it.count)).collect::<Vec<_>>(), [(0, 10)]);
}

#[tokio::test(start_paused = true)]
async fn healthy_and_rejected_sagas_store_no_attempts() {
    let world = World::new().await;
    let sagas = world.start().await;
    sagas.run::<String>("take_order", "7", &7).await.unwrap();
    world.services.reject("charge");
    sagas.run::<String>("take_order", "8", &8).await.unwrap_err();
    for kind in [MARK, ATTEMPTS] {
        assert_eq!(world.store.count_items(kind).await.unwrap(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_ends_the_report_and_a_mark_that_remains_is_ignored() {
    let world = World::new().await;
    fail(&world, "ship");
    let sagas = world.sagas_without_events().start().await.unwrap();
    sagas.start_saga("take_order", "7", &7).await.unwrap();
    sleep(MINUTE).await;
    let mark = world.store.items(&ItemQuery::new(MARK, 1)).await.unwrap().remove(0);
    sagas.answer("7", 3, &"by hand").await.unwrap();
    wait_for(&sagas, "7", SagaStatus::Completed).await;
    assert_eq!(world.store.count_items(MARK).await.unwrap(), 0);

    // A store can have the mark of a finished saga.
    let left = ItemChange::put(MARK, "7", mark.data).due_at(mark.due.unwrap());
    world.store.commit(Changes::new().item(left)).await.unwrap();
    assert_eq!(sagas.trouble(9).await.unwrap().failing, 0);
    assert!(ids(&sagas, "failing", "").await.is_empty());
    sleep(DAY / 100).await;
    assert_eq!(world.store.count_items(MARK).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_answer_fails_if_its_step_ends_first() {
    let world = World::new().await;
    for (method, time) in [("create", SECOND), ("reserve", 5 * SECOND)] {
        world.services.set(method, move || sleep(time).map(|()| Ok("its own".to_owned())));
    }
    let sagas = world.start().await;
    sagas.start_saga("take_order", "7", &7).await.unwrap();
    let version = world.version("7").await;
    let slow = test_store(Arc::clone(&world.store), |point| {
        sleep(2 * SECOND * u32::from(point == Point::BeforeCommit)).map(Ok).boxed()
    });
    let error = SagaClient::new(&slow).answer("7", 0, &"by hand").await.unwrap_err();
    assert!(error.to_string().contains("has just ended"), "{error}");
    assert_eq!(world.version("7").await, version + 1, "only the answer has written the state");
    wait_for(&sagas, "7", SagaStatus::Completed).await;
}

#[tokio::test(start_paused = true)]
async fn finds_sagas_by_status_and_prefix_in_any_store() {
    let world = World::new().await;
    let sagas = world.start().await;
    let start = async |ids: &[&str]| {
        for id in ids {
            sagas.start_saga("take_order", id, &7).await.unwrap();
        }
        sleep(5 * SECOND).await;
    };
    start(&["a", "a1", "b1"]).await;
    world.services.reject("charge");
    start(&["a2"]).await;
    world.services.repair("charge");
    world.services.reject("ship");
    start(&["a3", "b2", "c-long"]).await;
    fail(&world, "ship");
    start(&["a4", "a5", "b3"]).await;

    let hook = |_| async { Ok(()) }.boxed();
    let plain = test_store(Arc::clone(&world.store), hook);
    for client in [SagaClient::new(&world.store()), SagaClient::new(&plain)] {
        assert_eq!(ids(&client, "all", "a").await, ["a", "a1", "a2", "a3", "a4", "a5"]);
        assert_eq!(ids(&client, "unfinished", "b").await, ["b2", "b3"]);
        assert_eq!(ids(&client, "completed", "").await, ["a", "a1", "b1"]);
        assert_eq!(ids(&client, "compensated", "").await, ["a2"]);
        assert_eq!(ids(&client, "stuck", "").await, ["a3", "b2", "c-long"]);
        assert_eq!(ids(&client, "running", "").await, ["a4", "a5", "b3"]);
        assert_eq!(ids(&client, "failing", "").await, ["a4", "a5", "b3"]);
        let it = client.counts().await.unwrap();
        assert_eq!(
            [it.running, it.failing, it.stuck, it.completed, it.compensated],
            [3, 3, 3, 3, 1]
        );
        let trouble = client.trouble(2).await.unwrap();
        assert_eq!((trouble.stuck, trouble.failing, trouble.sagas.len()), (3, 3, 2));

        assert_eq!(client.resolve("a").await.unwrap(), "a");
        assert_eq!(client.resolve("c").await.unwrap(), "c-long");
        let ambiguous = client.resolve("b").await.unwrap_err();
        assert!(ambiguous.to_string().contains("'b1', 'b2', 'b3'"), "{ambiguous}");
        for unknown in ["", "d", "\0"] {
            assert_eq!(client.resolve(unknown).await.unwrap_err().kind(), ErrorKind::NotFound);
        }
    }
}

use std::{sync::Arc, time::Duration};

use postrider::{
    Aggregate, Changes, Entity, Event, HandlerError, Projection, Recorded, Repository, View,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{fail, run};

#[derive(Serialize, Deserialize)]
struct Paid {
    cents: u64,
}

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

#[derive(Default)]
struct Order;

impl Aggregate for Order {
    const TYPE: &'static str = "order";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_the_failing_event_and_rebuilds_while_the_projection_runs() {
    let folder = tempfile::tempdir().unwrap();
    // As a URL for sqlx has them, with an escape and an option.
    let url = format!("sqlite:{}/our%20shop.db?mode=rwc", folder.path().display());
    let store = postrider::store(&url).await.unwrap();
    let mut order = Entity::<Order>::new("7");
    for cents in [5, 13, 2] {
        order.record(Paid { cents });
    }
    Repository::new(&store).save(&mut order).await.unwrap();
    let sales = View::<u64>::new("sales", &store);
    let state = (Arc::clone(&store), sales.clone());
    let add = move |events: Vec<Recorded<Paid>>, checkpoint: Changes| {
        let (store, sales) = state.clone();
        async move {
            if events.iter().any(|paid| paid.event.cents == 13) {
                return Err(HandlerError::invalid("unlucky\x1b[2J"));
            }
            let sum: u64 = events.iter().map(|paid| paid.event.cents).sum();
            let total = sales.get("total").await?.unwrap_or(0) + sum;
            Ok(store.commit(checkpoint.item(sales.put("total", &total)?)).await?)
        }
    };
    let running = Projection::new("sales", &store).on(add).start().await.unwrap();
    let tool = |arguments: &[&str]| run(&[&["projections", "--store", &url], arguments].concat());
    let fails = async || {
        while Projection::list(&store).await.unwrap().iter().all(|it| it.failure.is_none()) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let minute = Duration::from_secs(60);
    timeout(minute, fails()).await.unwrap();

    let list = tool(&["list"]);
    assert!(
        list.contains(
            "\nsales       failing  1         2    33 %      fails on the event at position 2 (order/7"
        ),
        "{list}"
    );
    assert!(list.contains("unlucky") && !list.contains('\x1b'), "{list}");
    let skipped = tool(&["skip", "sales", "--yes"]);
    assert!(
        skipped.contains("position 2 (order/7") && skipped.contains("\"cents\": 13"),
        "{skipped}"
    );
    timeout(minute, sales.at_least(3)).await.unwrap().unwrap();
    let list: Value = serde_json::from_str(&tool(&["list", "--json"])).unwrap();
    assert!(list[0]["lag"] == 0 && list[0]["failure"].is_null(), "{list}");
    let error = fail(1, &["projections", "skip", "sales", "--store", &url]);
    assert!(error.contains("reports no failing event"), "{error}");

    let error =
        fail(1, &["projections", "rebuild", "sales", "--view", "totls", "--yes", "--store", &url]);
    assert!(
        error.starts_with("error: this view has no rows") && error.contains("totls"),
        "{error}"
    );
    let rebuilt = tool(&["rebuild", "sales", "--yes"]);
    assert!(rebuilt.starts_with("deleted 1 row") && rebuilt.contains("own tables"), "{rebuilt}");
    timeout(minute, fails()).await.unwrap();
    assert_eq!(sales.get("total").await.unwrap(), Some(5));

    let error = fail(1, &["projections", "remove", "sales", "--yes", "--store", &url]);
    assert!(error.contains("a process runs this projection"), "{error}");
    tool(&["skip", "sales", "--yes"]);
    running.stop(minute).await;
    order.record(Paid { cents: 1 });
    Repository::new(&store).save(&mut order).await.unwrap();
    let status = || run(&["status", "--broker", "memory://", "--store", &url]);
    assert!(status().contains("projection 'sales' is stopped, with a lag of"), "{}", status());
    assert!(!status().contains("projections skip"));
    assert!(tool(&["remove", "sales", "--yes"]).starts_with("removed the projection, and 1 row"));
    assert!(!status().contains("sales") && !tool(&["list"]).contains("sales"));
}

//! Checks the stored sagas, and finishes them.

use postrider::{ErrorClass, error::SagaError, prelude::*, saga::SagaInput};
use postrider_compat_jobs::support::{TIMEOUT, wait_until};
use serde_json::json;
use tokio::time::timeout;

use super::{
    child_of,
    functions::{
        Announced, Booking, Counted, Invoice, Launch, Paid, Savings, Split, Stocktaking, Trip,
        print, service,
    },
};
use crate::log::Log;

pub(crate) async fn resume(post: &Postrider) {
    assert_stored(post).await;

    let log = Log::default();
    let announced = async |State(log): State<Log>, Announced(id): Announced| {
        log.add(format!("announce {id}"));
        anyhow::Ok(())
    };
    let shop = service(post, &log).task(print).event(announced);
    let shop = shop.subscription("events", |it| it.unordered());
    assert_eq!(shop.saga_functions().unwrap().verify().await.unwrap(), []);
    let running = shop.start().await.unwrap();

    for (id, cents) in [("child-waiting", 10), ("launch", 40)] {
        let child = child_of(post, id).await.expect(id);
        assert_eq!(soon(id, child.ask(&Paid(cents))).await.unwrap(), cents);
    }
    for (id, cents) in [("child-waiting", 10), ("child-ended", 20), ("end-delivered", 30)] {
        assert_result::<Trip>(post, id, cents).await;
    }
    for id in ["recalling", "recall-delivered"] {
        assert_cancelled::<Trip>(post, id).await;
    }
    assert_cancelled::<Invoice>(post, "task-cancelled").await;
    assert_result::<Invoice>(post, "task-done", 300).await;
    assert_result::<Invoice>(post, "pending", 600).await;
    assert_result::<Launch>(post, "launch", 400).await;
    assert_result::<Stocktaking>(post, "event-delivered", 3).await;
    assert_result::<Stocktaking>(post, "event-offered", 6).await;
    assert_result::<Savings>(post, "savings", 11).await;
    assert_result::<Split>(post, "split", 3).await;
    assert_result::<Booking>(post, "mailed", 8).await;

    // These sagas have ended, so only the receipts of the stored signals can answer.
    let ask = async |key| soon(key, post.saga::<Split>("split").with_key(key).ask(&Paid(0))).await;
    assert_eq!(ask("first").await.unwrap(), 3);
    assert!(matches!(ask("second").await, Err(SagaError::Refused(it)) if it.code() == "NO_CHANGE"));
    let mailed = post.saga::<Booking>("mailed").with_key("only");
    assert_eq!(soon("mailed", mailed.ask(&Paid(0))).await.unwrap(), 8);

    let effects = [
        "announce launch",
        "release recalling",
        "release recall-delivered",
        "release savings of 4",
    ];
    log.expect(&effects).await;
    running.stop().await;
}

/// Runs before an instance deletes the receipts and sagas whose retention has ended.
async fn assert_stored(post: &Postrider) {
    assert_cancelled::<Trip>(post, "cancelled").await;
    let cancelled = post.saga::<Trip>("cancelled").status().await.unwrap();
    assert!(cancelled.unread_signals().eq([("paid", &json!(9))]), "{cancelled:?}");

    let child = child_of(post, "child-waiting").await.expect("a child").status().await.unwrap();
    assert_eq!(child.parent_id(), Some("child-waiting"));

    let savings = post.saga::<Savings>("savings").with_key("first");
    assert_eq!(savings.status().await.unwrap().earlier_runs, 1);
    assert_eq!(savings.own_status().await.unwrap(), Some(4));
    assert_eq!(soon("savings", savings.ask(&Paid(100))).await.unwrap(), 4);

    // A repeated start must recognize its saga, and a repeated event its first copy.
    savings.start(&Savings(0)).await.unwrap();
    post.saga("pending").start(&Invoice(6)).await.unwrap();
    let mail = async || post.store().unwrap().count_items("postrider.saga_mail").await.unwrap();
    let before = mail().await;
    let event = Counted { shelf: "event-offered".to_owned(), books: 5 };
    post.saga_client().unwrap().offer_event(&event, Some("count-5"), TIMEOUT).await.unwrap();
    assert_eq!(mail().await, before);
}

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect(what)
}

async fn assert_result<I: SagaInput<Output = u32>>(post: &Postrider, id: &str, expected: u32) {
    // A committed signal may have yet to start its saga.
    let exists = async || post.saga::<I>(id).status().await.is_ok();
    wait_until(&format!("'{id}' exists"), exists).await;
    assert_eq!(soon(id, post.saga::<I>(id).result()).await.expect(id), expected, "{id}");
}

async fn assert_cancelled<I: SagaInput<Output = u32>>(post: &Postrider, id: &str) {
    let result = soon(id, post.saga::<I>(id).result()).await;
    let is_cancelled =
        matches!(&result, Err(SagaError::Failed(it)) if it.class() == ErrorClass::Cancelled);
    assert!(is_cancelled, "{id}: {result:?}");
}

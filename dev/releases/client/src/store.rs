//! Schedules that were set at run time, debounced and joined tasks, and a saga with a versioned and encoded call.

use std::sync::Arc;

use postrider::{
    Defaults, Store, Tasks, Transport,
    codec::{Encoding, EncodingError},
    core::Env,
    inmemory::InMemory,
    prelude::*,
    saga::SagaClient,
    schedule::{Missed, Overlap},
    store::{ItemChange, ItemQuery},
};
use postrider_compat_jobs::support::{DAY, TIMEOUT, wait_until};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

#[derive(Serialize, Deserialize, Task)]
#[task("refresh", stored, version = 2)]
struct Refresh(String);

#[derive(Request)]
#[request("quote", service = "shop", reply = u32, version = 2, encoding = Self)]
struct Quote(u8);

impl Encoding<Self> for Quote {
    const CONTENT_TYPE: &'static str = "application/x-byte";

    fn encode(quote: &Self) -> Result<Vec<u8>, EncodingError> {
        Ok(vec![quote.0])
    }

    fn decode(body: &[u8]) -> Result<Self, EncodingError> {
        Ok(Self(body[0]))
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("order", output = u32)]
struct Order;

async fn order(saga: Saga, _: Order) -> Result<u32, HandlerError> {
    let price = saga.request(&Quote(7)).await?;
    Ok(price + saga.signal::<u32>("tip").await?)
}

fn connect(store: &Arc<dyn Store>, env: Env) -> Postrider {
    let broker: Arc<dyn Transport> = Arc::new(InMemory::connect_with("memory://", env).unwrap());
    Postrider::new(&Defaults::new().tenant("billing").on(&broker)).with_store(store)
}

fn shop(post: &Postrider) -> ServiceBuilder {
    let leap_day = Schedule::cron("leap day", "0 2 29 2 *").submit(|_| Refresh(String::new()));
    post.service("shop").saga_fn(order).schedule(leap_day)
}

fn options() -> SubmitOptions {
    SubmitOptions::default().stored_for(36_500 * DAY)
}

/// Returns whether the task has joined an earlier one.
async fn submit(post: &Postrider, text: &str, options: SubmitOptions) -> bool {
    post.submit_unique(&Refresh(text.to_owned()), options).await.unwrap().is_duplicate
}

/// The keys of tasks expire after 49 days, and the work queue would then delete them.
async fn keep_keys(store: &Arc<dyn Store>) {
    const KIND: &str = "postrider.task_key";
    for item in store.items(&ItemQuery::new(KIND, 10)).await.unwrap() {
        store
            .commit(Changes::new().item(ItemChange::put(KIND, item.key, item.data)))
            .await
            .unwrap();
    }
}

/// Fills an empty store.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) {
    let post = connect(&postrider::store(url).await.unwrap(), Env::system());
    let quote = async |Quote(count): Quote| Ok::<_, HandlerError>(u32::from(count) * 100);
    let running = shop(&post).method(quote).start().await.unwrap();
    post.saga("7").start(&Order).await.unwrap();
    let sagas = SagaClient::new(post.store().unwrap());
    wait_until("the saga has its price", async || {
        sagas.details("7").await.unwrap().unwrap().journal.len() == 2
    })
    .await;
    running.stop().await;

    for (text, is_duplicate) in [("replaced", false), ("debounced", true)] {
        assert_eq!(submit(&post, text, options().debounce("a", DAY, DAY)).await, is_duplicate);
        let joining = options().unique_until_started("b");
        assert_eq!(submit(&post, "joined", joining).await, is_duplicate);
    }
    let frequent = |name| Schedule::every(name, Duration::from_millis(200));
    let rare = Schedule::cron("rare", "0 2 29 2 *").time_zone("Europe/Berlin");
    for (text, schedule) in [
        ("", rare.missed(Missed::Skip).overlap(Overlap::Wait)),
        ("latest tick", frequent("latest")),
        ("each tick", frequent("each").missed(Missed::RunUpTo(2)).overlap(Overlap::Skip)),
    ] {
        post.set_schedule(schedule, &Refresh(text.to_owned())).await.unwrap();
    }
}

/// Checks everything that [`write()`] has stored, and finishes the waiting work. The quiet time of the debounced task must
/// have ended.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let post = connect(store, env.clone());
    let listed = post.schedules().unwrap().list_run_time(None, 10).await.unwrap().schedules;
    let listed: Vec<_> =
        listed.iter().map(|it| format!("{}: {}", it.name, it.definition)).collect();
    let expected = [
        "each: every 200ms, task refresh",
        "latest: every 200ms, task refresh",
        "rare: 0 2 29 2 * (Europe/Berlin), task refresh",
    ];
    assert_eq!(listed, expected);
    keep_keys(post.store().unwrap()).await;
    // Its message has ended with the broker.
    let joining = options().unique_until_started("b");
    let joined = post.submit_unique(&Refresh("joined".to_owned()), joining).await.unwrap();
    assert!(joined.is_duplicate);
    Tasks::new(post.store().unwrap()).cancel(&joined.id).await.unwrap();

    let (log, mut handled) = watch::channel(Vec::new());
    let refresh = move |Refresh(text): Refresh| {
        log.send_modify(|log| log.push(text));
        async { Ok::<_, HandlerError>(()) }
    };
    // Without the method `quote`, only the journal has the price.
    let running = shop(&post).task(refresh).run_time_schedules().start().await.unwrap();
    SagaClient::new(post.store().unwrap()).signal("7", "tip", &5).await.unwrap();
    let total = timeout(TIMEOUT, post.saga("7").run(&Order)).await;
    assert_eq!(total.expect("the end of the saga").unwrap(), 705);
    let has_all = |log: &Vec<String>| {
        ["debounced", "latest tick", "each tick"].iter().all(|text| log.iter().any(|it| it == text))
    };
    let is_done = timeout(TIMEOUT, handled.wait_for(has_all)).await.is_ok();
    running.stop().await;
    let handled = handled.borrow();
    assert!(is_done && !handled.iter().any(|it| it == "replaced"), "{handled:?}");
}

//! Idempotency keys in every state, and those that the patterns derive from their messages.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use postrider::{
    CallOptions, Changes, Context, HandlerError, Request, RpcClient, RpcError, RpcServer, Store,
    SubmitOptions, Task, TaskWithResult, Transport, WorkQueue, Worker,
    core::{Env, PublisherExt, PublisherOptions},
    cqrs::CommandBus,
    idempotency::{
        Claim, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore, Withdrawal,
    },
    inmemory::InMemory,
    middleware::Deduplicate,
    store::{InMemoryStore, ItemChange, ItemQuery},
    work_queue::TaskError,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Mutex, time::timeout};
use uuid::Uuid;

use crate::support::{CENTURY, TIMEOUT, connect, wait_until};

#[derive(Serialize, Deserialize)]
struct Pay {
    cents: u64,
}

impl Request for Pay {
    const METHOD: &'static str = "pay";
    type Reply = String;
}

impl Task for Pay {
    const TYPE: &'static str = "pay";
}

impl TaskWithResult for Pay {
    type Output = u64;
}

pub(crate) async fn write(store: &Arc<dyn Store>, url: &str) {
    let keys = DurableIdempotencyStore::new(store);
    for name in ["claimed", "completed", "failed", "undone"] {
        assert_eq!(keys.claim(&claim(name, 1), CENTURY).await.unwrap(), ClaimStatus::Claimed);
    }
    for name in ["completed", "undone"] {
        keys.complete(&claim(name, 1), None).await.unwrap();
    }
    for name in ["undone", "withdrawn"] {
        keys.withdraw(claim(name, 1).key).await.unwrap();
    }
    // An expired lease is recorded as a failure by the next claim.
    for owner in [1, 2] {
        keys.claim(&claim("failed", owner), Duration::ZERO).await.unwrap();
    }
    let env = &Env::system();
    assert_replies(store, env, "first", "first").await;
    assert!(!is_duplicate_message(store, env).await);
    name_broker(store, url).await;
    assert_eq!(run_unique_task(store, env, 1).await.unwrap(), 7);
}

/// Completes no key, because that would start the deletion of those that have expired.
pub(crate) async fn resume(store: &Arc<dyn Store>, env: &Env) {
    let keys = DurableIdempotencyStore::new(store);
    for (name, status, withdrawal) in [
        ("claimed", ClaimStatus::InProgress, Withdrawal::InProgress),
        ("completed", ClaimStatus::Completed(None), Withdrawal::Handled),
        ("failed", ClaimStatus::Claimed, Withdrawal::Failed),
        ("undone", ClaimStatus::Withdrawn, Withdrawal::Handled),
        ("withdrawn", ClaimStatus::Withdrawn, Withdrawal::Unhandled),
    ] {
        // The last owner of "failed", whose lease has not ended if this clock is behind that of the writer.
        let other = claim(name, 2);
        assert_eq!(keys.claim(&other, Duration::ZERO).await.unwrap(), status, "{name}");
        assert_eq!(keys.withdraw(other.key).await.unwrap(), withdrawal, "{name}");
    }
    assert_eq!(keys.claim(&claim("claimed", 1), TIMEOUT).await.unwrap(), ClaimStatus::Claimed);
    assert_replies(store, env, "second", "first").await;
    assert!(is_duplicate_message(store, env).await);

    let repeated = run_unique_task(store, env, 2).await;
    assert!(matches!(repeated, Err(TaskError::Duplicate)), "{repeated:?}");
}

/// A lease outlasts the retention. The other keys are deleted, so their messages are handled again.
pub(crate) async fn resume_after_retention(store: &Arc<dyn Store>, env: &Env) {
    let keys = DurableIdempotencyStore::new(store);
    assert_eq!(keys.claim(&claim("claimed", 2), TIMEOUT).await.unwrap(), ClaimStatus::InProgress);
    keys.complete(&claim("claimed", 1), None).await.unwrap();
    let query = ItemQuery::new("idempotency_key", 100);
    wait_until("the expired keys are deleted", async || {
        store.items(&query).await.unwrap().len() == 1
    })
    .await;
    assert_replies(store, env, "second", "second").await;
    assert!(!is_duplicate_message(store, env).await);
    assert_eq!(run_unique_task(store, env, 2).await.unwrap(), 7);
}

fn claim(name: &str, owner: u128) -> Claim {
    Claim::new(IdempotencyKey::new(["test", name]), Uuid::from_u128(owner))
}

/// Sends the same calls and command each time, to handlers that would reply with `text`.
async fn assert_replies(store: &Arc<dyn Store>, env: &Env, text: &'static str, expected: &str) {
    let transport = connect(env.clone());
    let pay = move |pay: Pay, _: Context| async move {
        if pay.cents > 100 {
            Err(HandlerError::rejected("NO_MONEY", text))
        } else {
            Ok(text.to_owned())
        }
    };
    let mut servers = Vec::new();
    for server in [RpcServer::new("bank"), RpcServer::commands("accounts")] {
        servers.push(server.method(pay).idempotent_with(store).start(&transport).await.unwrap());
    }
    let client = RpcClient::builder(&transport).name("shop").connect().await.unwrap();
    let key = |cents: u64| CallOptions::default().with_idempotency_key(cents.to_string());
    let call = async |cents| {
        client.call_named::<_, String>("bank", "pay", &Pay { cents }, key(cents)).await
    };
    assert_eq!(call(7).await.unwrap(), expected);
    match call(700).await {
        Err(RpcError::Rejected { code, message, .. }) => {
            assert_eq!([&*code, &*message], ["NO_MONEY", expected]);
        }
        other => panic!("expected a rejection: {other:?}"),
    }
    let commands = CommandBus::new(&transport).await.unwrap();
    assert_eq!(commands.send_with("ann", &Pay { cents: 7 }, &(), key(7)).await.unwrap(), expected);
    for server in servers {
        server.stop(TIMEOUT).await;
    }
}

fn worker() -> Worker {
    Worker::new(Pay::QUEUE).on_result(|pay: Pay, _| async move { Ok(pay.cents) })
}

/// Delivers a message with the same ID each time.
async fn is_duplicate_message(store: &Arc<dyn Store>, env: &Env) -> bool {
    let transport = connect(env.clone());
    let deduplicate = Deduplicate::by_message_id().durable(store);
    let worker = worker().with(deduplicate.clone()).start(&transport).await.unwrap();
    let tasks = WorkQueue::new(&transport).await.unwrap();
    let mut changes = tasks.outbox(&Pay { cents: 7 }, &SubmitOptions::default()).unwrap();
    let mut envelope = changes.messages.remove(0).envelope;
    envelope.message.message_id = Some("payment-7".into());
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(envelope).await.unwrap();
    wait_until("the message is acknowledged", async || worker.stats().acked == 1).await;
    worker.stop(TIMEOUT).await;
    deduplicate.duplicates() == 1
}

/// The name of the broker is the tenant of a unique key. So each database keeps its own, also in a dump.
async fn name_broker(store: &Arc<dyn Store>, store_url: &str) {
    let mut hasher = DefaultHasher::new();
    store_url.hash(&mut hasher);
    let setting = ItemChange::put("setting", "broker", hasher.finish().to_string());
    store.commit(Changes::new().item(setting)).await.unwrap();
}

/// Runs a task that was submitted long ago, before any other with its key was completed. The seed determines its ID.
async fn run_unique_task(store: &Arc<dyn Store>, env: &Env, seed: u64) -> Result<u64, TaskError> {
    // Tests that load the same fixture share the broker with its name.
    static BROKER: Mutex<()> = Mutex::const_new(());
    let _alone = BROKER.lock().await;
    // The keys of 0.1.1 have no tenant, and its fixture has no name.
    let name = store.item("setting", "broker").await.unwrap().map_or("any".into(), |it| it.data);
    let url = format!("memory://{}", String::from_utf8_lossy(&name));
    let [present, past] = [env.clone(), Env::simulated(seed)]
        .map(|env| Arc::new(InMemory::connect_with(&url, env).unwrap()) as Arc<dyn Transport>);
    let keys = Arc::new(DurableIdempotencyStore::new(store));
    let worker = worker().idempotency_store(keys).start(&present).await.unwrap();
    // A worker would doubt the clock of a submitter without a store, because the task has just arrived.
    let clock: Arc<dyn Store> = Arc::new(InMemoryStore::new(past.env().clone()));
    let tasks = WorkQueue::builder(&past).store(&clock).connect().await.unwrap();
    let options = SubmitOptions::default().unique("order-7");

    let task = tasks.submit_for_result(&Pay { cents: 7 }, options).await.unwrap();
    let result = timeout(TIMEOUT, task.result()).await.unwrap();
    worker.stop(TIMEOUT).await;
    result
}

//! Programs on different virtual hosts, or with different prefixes, keep their idempotency keys in one store.

use std::{sync::Arc, time::Duration};

use postrider_core::{Address, Env, Transport};
use postrider_patterns::{
    CallOptions, Changes, Context, Deduplicate, Defaults, Naming, RetryPolicy, RpcClient,
    RpcServer, Running, Store, SubmitOptions, WorkQueue, Worker,
    idempotency::DurableIdempotencyStore,
    store::{ItemChange, ItemQuery, Tenant, Tenants},
};
use postrider_transport_inmemory::InMemory;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use uuid::Uuid;

use crate::support::{Job, Log, Patterns, SECOND, World, database::Database, publish, take, tests};

tests! {
    in_memory:
        each_tenant_has_its_own_replies,
        each_tenant_handles_a_message_once,
        each_tenant_has_its_own_unique_tasks,
        keys_move_with_their_tenant,
        keys_without_a_tenant_count_for_all,
        a_new_key_costs_two_writes_and_one_read;
}

/// Connects to a broker of its own.
fn connect(env: &Env, tenant: &str, prefix: &str) -> Arc<dyn Transport> {
    let transport: Arc<dyn Transport> =
        Arc::new(InMemory::connect_with("memory://", env.clone()).unwrap());
    Defaults::new().tenant(tenant).naming(Naming::default().prefixed(prefix)).on(&transport)
}

/// A server that replies with its name, and a client.
struct Bank {
    client: RpcClient,
    _server: Running,
}

impl Bank {
    async fn start(transport: &Arc<dyn Transport>, server: RpcServer, name: &'static str) -> Self {
        let server = server.method_named("pay", move |(): (), _| async move { Ok(name) });
        let server = server.start(transport).await.unwrap();
        Self {
            client: RpcClient::builder(transport).name("shop").connect().await.unwrap(),
            _server: server,
        }
    }

    async fn of(env: &Env, store: &Arc<dyn Store>, tenant: &str, name: &'static str) -> Self {
        Self::start(&connect(env, tenant, ""), RpcServer::new("bank").idempotent_with(store), name)
            .await
    }

    async fn pay(&self) -> String {
        let options = CallOptions::default().with_idempotency_key("7");
        self.client.call_named("bank", "pay", &(), options).await.unwrap()
    }

    async fn withdraw(&self) -> bool {
        self.client.withdraw("bank", "pay", "7", CallOptions::default()).await.unwrap()
    }
}

async fn each_tenant_has_its_own_replies(_: &World) {
    let env = Env::simulated(1);
    let (_, store) = Database::new(&env);
    let keys = Arc::new(DurableIdempotencyStore::new(&store).with_env(&env));
    let tenants = [("a", "", "first"), ("b", "", "second"), ("a", "staging.", "third")];
    for (tenant, prefix, name) in tenants {
        let server = RpcServer::new("bank").idempotent_with(&store);
        assert_eq!(
            Bank::start(&connect(&env, tenant, prefix), server, name).await.pay().await,
            name
        );
    }
    assert!(!Bank::of(&env, &store, "c", "").await.withdraw().await);
    for (tenant, prefix, name) in tenants {
        let server = RpcServer::new("bank").idempotency_store(keys.clone());
        assert_eq!(
            Bank::start(&connect(&env, tenant, prefix), server, "again").await.pay().await,
            name
        );
    }
}

async fn each_tenant_handles_a_message_once(world: &World) {
    let transport = world.transport().await;
    let (_, store) = Database::new(transport.env());
    world.submit(&transport, [1]).await;
    let (job, mut workers) = (take(&*transport, "job").await, Vec::new());
    for tenant in ["a", "b", "c"] {
        let (transport, target) = (connect(transport.env(), tenant, ""), Arc::clone(&store));
        let pay = move |_: Job, context: Context| {
            let store = Arc::clone(&target);
            async move {
                let changes = context.completion().await?.reply(&())?;
                // The other tenants change the item of the key meanwhile.
                sleep(SECOND).await;
                let payment = ItemChange::put(tenant, context.env().new_id().to_string(), "");
                Ok(store.commit(changes.item(payment)).await?)
            }
        };
        let worker = Worker::new("job").with(Deduplicate::by_message_id().durable(&store)).on(pay);
        let worker = worker.retry(RetryPolicy::default().with_immediate(0).with_delayed(0));
        workers.push(worker.start(&transport).await.unwrap());
        for _ in 0..2 {
            publish(&*transport, Address::queue("job"), job.clone()).await;
        }
    }
    sleep(60 * SECOND).await;
    for (tenant, worker) in ["a", "b", "c"].into_iter().zip(workers) {
        let (payments, stats) = (store.count_items(tenant).await.unwrap(), worker.stats());
        assert_eq!((payments, stats.acked, stats.dead_lettered), (1, 2, 0), "{tenant}");
    }
}

async fn each_tenant_has_its_own_unique_tasks(_: &World) {
    let (env, log) = (Env::simulated(1), Log::default());
    let keys = Arc::new(DurableIdempotencyStore::new(&Database::new(&env).1).with_env(&env));
    let mut workers = Vec::new();
    for tenant in ["a", "b"] {
        let (transport, log) = (connect(&env, tenant, ""), log.clone());
        let worker = Worker::new("job").idempotency_store(keys.clone()).on(move |_: Job, _| {
            log.push(tenant);
            async {
                sleep(SECOND).await;
                Ok(())
            }
        });
        workers.push(worker.start(&transport).await.unwrap());
        let tasks = WorkQueue::new(&transport).await.unwrap();
        for number in [1, 2] {
            tasks.submit_with(&Job { number }, SubmitOptions::default().unique("7")).await.unwrap();
        }
    }
    sleep(10 * SECOND).await;
    assert_eq!(log.items(), ["a", "b"]);
}

async fn keys_move_with_their_tenant(_: &World) {
    let env = Env::simulated(1);
    let (_, store) = Database::new(&env);
    for tenant in ["other", "old"] {
        assert_eq!(Bank::of(&env, &store, tenant, tenant).await.pay().await, tenant);
    }
    for (from, to) in [("old", "new"), ("new", "newest")] {
        Tenants::new(&store).reassign(&Tenant::named(from), &Tenant::named(to)).await.unwrap();
        assert_eq!(Bank::of(&env, &store, to, to).await.pay().await, "old");
    }
}

/// A stored key without a tenant.
#[derive(Serialize, Deserialize)]
struct KeyWithoutTenant {
    owner: Uuid,
    leased_until: Option<Duration>,
    result: Option<(StoredResult, Duration)>,
}

#[derive(Serialize, Deserialize)]
enum StoredResult {
    Completed(Option<postrider_patterns::idempotency::StoredReply>),
}

async fn keys_without_a_tenant_count_for_all(_: &World) {
    let env = Env::simulated(1);
    let (_, store) = Database::new(&env);
    for tenant in ["a", "b"] {
        Bank::of(&env, &store, tenant, tenant).await.pay().await;
    }
    let item = store.items(&ItemQuery::new("idempotency_key", 9)).await.unwrap().remove(0);
    let stored: KeyWithoutTenant = rmp_serde::from_slice(&item.data).unwrap();
    let stored = rmp_serde::to_vec_named(&stored).unwrap();
    let stored = ItemChange::put("idempotency_key", item.key, stored).due_at(item.due.unwrap());
    store.commit(Changes::new().item(stored)).await.unwrap();

    assert_eq!(Bank::of(&env, &store, "c", "c").await.pay().await, "a");
    // The reply may be that of another tenant, which must keep it.
    assert!(Bank::of(&env, &store, "c", "c").await.withdraw().await);
    assert_eq!(Bank::of(&env, &store, "a", "again").await.pay().await, "a");
}

async fn a_new_key_costs_two_writes_and_one_read(_: &World) {
    let env = Env::simulated(1);
    let (database, store) = Database::new(&env);
    let bank = Bank::of(&env, &store, "a", "a").await;
    // The first completion starts the deletion of old keys.
    let first = CallOptions::default().with_idempotency_key("first");
    bank.client.call_named::<_, String>("bank", "pay", &(), first).await.unwrap();
    sleep(SECOND).await;
    // A repeated request costs a failed write and a read.
    for expected in [3, 2] {
        let before = database.operations();
        bank.pay().await;
        assert_eq!(database.operations() - before, expected);
    }
}

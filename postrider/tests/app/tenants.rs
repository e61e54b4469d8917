//! A durable store admits one tenant with one broker, and others only through an operator.

use std::sync::Arc;

use postrider::{
    Defaults, ErrorKind, Naming, OutboxRelay, Store, Transport,
    core::{Address, Envelope, Exchange, Message, Queue, Topology},
    operations::Reconciliation,
    prelude::*,
    sqlite::rusqlite::Connection,
    store::{ItemChange, Restore, Restored, Tenant, TenantScope, Tenants},
};

use tempfile::TempDir;

struct Site(TempDir);

impl Site {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn url(&self, name: &str) -> String {
        format!("sqlite:{}", self.0.path().join(format!("{name}.db")).display())
    }

    async fn store(&self) -> Arc<dyn Store> {
        postrider::store(&self.url("store")).await.unwrap()
    }

    async fn tenants(&self) -> Tenants {
        Tenants::new(&self.store().await)
    }

    async fn broker(&self, name: &str, prefix: &str) -> Arc<dyn Transport> {
        let broker = postrider::connect(&self.url(name)).await.unwrap();
        Defaults::new().naming(Naming::default().prefixed(prefix)).on(&broker)
    }

    /// Saves something through a new client.
    async fn save(&self, broker: &str, prefix: &str) -> postrider::Result<()> {
        let post =
            Postrider::new(&self.broker(broker, prefix).await).with_store(&self.store().await);
        post.commit(Changes::new().item(ItemChange::put("note", broker, prefix.to_owned()))).await
    }

    async fn client(&self, broker: &str) -> Postrider {
        Postrider::new(&self.broker(broker, "").await).with_store(&self.store().await)
    }

    async fn waiting(&self) -> usize {
        self.store().await.messages(0, 10).await.unwrap().len()
    }

    fn file(&self, name: &str) -> Connection {
        Connection::open(self.0.path().join(format!("{name}.db"))).unwrap()
    }

    fn copy_broker(&self) {
        self.file("main")
            .execute("vacuum into ?", [self.0.path().join("copy.db").to_str()])
            .unwrap();
    }

    fn markers(&self) -> Vec<String> {
        let file = self.file("main");
        let names =
            "select name from postrider_broker_exchanges where name like 'postrider.store.%'";
        file.prepare(names)
            .unwrap()
            .query_map([], |row| row.get(0))
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }

    /// Gives the broker `main` these markers, and returns those that it had.
    async fn replace_markers(&self, new: &[String]) -> Vec<String> {
        let (old, broker) = (self.markers(), self.broker("main", "").await);
        let topology = |names: &[String]| {
            names.iter().cloned().map(Exchange::fanout).fold(Topology::new(), Topology::exchange)
        };
        broker.remove(&topology(&old)).await.unwrap();
        broker.declare(&topology(new)).await.unwrap();
        old
    }
}

fn event() -> Envelope {
    Envelope::new(Address::exchange("amq.topic", "order.placed"), Message::new("7"))
}

/// Saves something when the next check of the client is due.
async fn save_later(post: &Postrider) -> postrider::Result<()> {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(6)).await;
    tokio::time::resume();
    post.commit(Changes::new().item(ItemChange::put("note", "1", ""))).await
}

async fn until(holds: impl AsyncFn() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await.unwrap();
}

async fn refusal<T>(using: impl Future<Output = postrider::Result<T>>) -> String {
    let error = using.await.err().expect("a refusal");
    assert_eq!(error.kind(), ErrorKind::Mismatch, "{error}");
    error.to_string()
}

#[tokio::test]
async fn a_second_tenant_needs_an_operator() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    let why = refusal(site.save("main", "staging.")).await;
    assert!(
        why.contains("tenants reassign '/' '/:staging.'")
            && why.contains("tenants add '/:staging.'"),
        "{why}"
    );
    let (staging, store) = (site.broker("main", "staging.").await, site.store().await);
    refusal(OutboxRelay::new(&store).start(&staging)).await;
    refusal(Postrider::new(&staging).with_store(&store).store().unwrap().item("note", "main"))
        .await;

    site.tenants().await.add(&Tenant::of(&staging)).await.unwrap();
    site.save("main", "staging.").await.unwrap();
    site.save("main", "").await.unwrap();
}

#[cfg(feature = "sealed")]
#[tokio::test]
async fn a_second_tenant_erases_no_key() {
    use postrider::sealed::{Keyring, Keys};
    let site = Site::new();
    let keys = Keys::from_text(&Keys::new_line().unwrap()).unwrap();
    let client = async |prefix| {
        Postrider::new(&site.broker("main", prefix).await).with_store(&site.store().await)
    };
    let production = Keyring::new(&keys, client("").await.store().unwrap());
    production.subject("ann").seal(&7).await.unwrap();
    let staging = Keyring::new(&keys, client("staging.").await.store().unwrap());
    refusal(staging.subject("ann").erase()).await;
}

#[tokio::test]
async fn a_reassignment_admits_the_new_tenant_in_place_of_the_old_one() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    site.tenants().await.reassign(&Tenant::named("/"), &Tenant::named("/:new.")).await.unwrap();
    site.save("other", "new.").await.unwrap();
    refusal(site.save("main", "")).await;
    refusal(site.save("main", "new.")).await;
    let was_held = site.tenants().await.release_outbox(&Tenant::named("/:new.")).await.unwrap();
    assert!(was_held, "the new tenant has no subscriptions yet");
}

#[tokio::test]
async fn a_store_without_a_list_admits_the_tenants_that_have_used_it() {
    let site = Site::new();
    let member = |key| ItemChange::put("postrider.member", key, "");
    let traces =
        Changes::new().item(member("%2F/permanent")).item(member("%2F:billing./permanent"));
    site.store().await.commit(traces).await.unwrap();
    refusal(site.save("main", "staging.")).await;
    site.save("main", "billing.").await.unwrap();
    site.save("main", "").await.unwrap();
    assert_eq!(site.store().await.count_items("postrider.member").await.unwrap(), 0);
}

#[tokio::test]
async fn of_two_new_tenants_only_one_becomes_the_first() {
    let site = Site::new();
    drop((site.store().await, site.broker("main", "").await));
    let (one, other) = tokio::join!(site.save("main", "a."), site.save("main", "b."));
    assert_ne!(one.is_ok(), other.is_ok(), "{one:?} {other:?}");
}

#[tokio::test]
async fn a_second_broker_needs_an_operator() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    let why = refusal(site.save("other", "")).await;
    assert!(why.contains("main.db") && why.contains("tenants switch-broker"), "{why}");

    site.tenants()
        .await
        .switch_broker(&Tenant::named("/"), &site.broker("other", "").await)
        .await
        .unwrap();
    site.save("other", "").await.unwrap();
    refusal(site.save("main", "")).await;
}

#[cfg(unix)]
#[tokio::test]
async fn a_broker_is_known_at_another_address() {
    let site = Site::new();
    let running = site.client("main").await;
    save_later(&running).await.unwrap();
    std::os::unix::fs::symlink(site.0.path(), site.0.path().join("alias")).unwrap();
    site.save("alias/main", "").await.unwrap();
    save_later(&running).await.unwrap();
    site.save("alias/main", "").await.unwrap();
}

#[tokio::test]
async fn a_copy_of_the_broker_gives_way_to_the_real_one() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    site.copy_broker();
    let on_copy = site.client("copy").await;
    save_later(&on_copy).await.unwrap();

    site.save("main", "").await.unwrap();
    refusal(save_later(&on_copy)).await;
    refusal(site.save("copy", "")).await;
}

#[tokio::test]
async fn a_stranger_at_the_same_address_gives_way_to_the_real_broker() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    // One file stands for each broker in turn, by its marker.
    let real = site.replace_markers(&[]).await;
    site.save("main", "").await.unwrap();
    let stranger = site.replace_markers(&real).await;
    site.save("main", "").await.unwrap();

    let real = site.replace_markers(&stranger).await;
    refusal(site.save("main", "")).await;
    site.replace_markers(&real).await;
    site.save("main", "").await.unwrap();
}

#[tokio::test]
async fn an_emptied_broker_is_admitted() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    site.replace_markers(&[]).await;
    site.save("main", "").await.unwrap();
    Restore::declare(&*site.store().await, Restored::Broker).await.unwrap();
    refusal(site.save("other", "")).await;
}

#[tokio::test]
async fn the_outbox_waits_after_a_broker_was_emptied_or_replaced() {
    for case in ["running", "declared", "stopped", "switch", "copy"] {
        let site = Site::new();
        let (post, store) = (site.client("main").await, site.store().await);
        let task = Envelope::new(Address::queue("jobs"), Message::new("8"));
        let messages = || Changes::new().publish("7", event()).publish("8", task.clone());
        save_later(&post).await.unwrap();
        if case == "copy" {
            store.commit(messages()).await.unwrap();
        }
        let name = if ["switch", "copy"].contains(&case) { case } else { "main" };
        match case {
            "copy" => site.copy_broker(),
            "switch" => Tenants::new(&store)
                .switch_broker(&Tenant::named("/"), &site.broker(name, "").await)
                .await
                .unwrap(),
            _ => drop(site.replace_markers(&[]).await),
        }
        if case == "running" {
            let roster =
                async || store.item("postrider.tenants", "").await.unwrap().unwrap().version;
            let before = roster().await;
            save_later(&post).await.unwrap();
            until(async || roster().await != before).await;
        } else if case == "declared" {
            Restore::declare(&*store, Restored::Broker).await.unwrap();
        }

        let broker = site.broker(name, "").await;
        broker.declare(&Topology::new().queue(Queue::durable("jobs"))).await.unwrap();
        let relay = OutboxRelay::new(&store).start(&broker).await.unwrap();
        if case != "copy" {
            store.commit(messages()).await.unwrap();
        }
        // The task waits too unless the broker is surely the right one.
        let held = if ["stopped", "copy"].contains(&case) { 2 } else { 1 };
        until(async || relay.stats().retried >= 4 && site.waiting().await <= held).await;
        assert_eq!(site.waiting().await, held, "{case}");
        if case == "declared" {
            Reconciliation::new(&broker, &store).repair().await.unwrap();
        } else {
            assert!(Tenants::new(&store).release_outbox(&Tenant::named("/")).await.unwrap());
        }
        until(async || site.waiting().await == 0).await;
    }
}

#[tokio::test]
async fn the_relay_of_a_copy_publishes_nothing_once_the_real_broker_is_back() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    site.copy_broker();
    let (copy, store) = (site.broker("copy", "").await, site.store().await);
    let relay = || OutboxRelay::new(&store).lease(Duration::from_secs(1));
    let on_copy = relay().start(&copy).await.unwrap();
    // This shows that it has the lease.
    store.commit(Changes::new().publish("6", event())).await.unwrap();
    until(async || on_copy.stats().acked == 1 && site.waiting().await == 0).await;

    let post = site.client("main").await;
    post.commit(Changes::new().publish("7", event())).await.unwrap();
    let on_real = relay().start(post.transport()).await.unwrap();
    until(async || on_copy.stats().acked + on_real.stats().acked >= 2).await;
    assert_eq!((on_copy.stats().acked, on_real.stats().acked), (1, 1));
}

#[tokio::test]
async fn a_relay_without_a_connection_lets_another_take_over() {
    let (site, broker) =
        (Site::new(), postrider::inmemory::Broker::new(postrider::core::Env::system()));
    let [cut_off, healthy] =
        [(); 2].map(|()| Arc::new(postrider::inmemory::InMemory::connect_to(&broker).unwrap()));
    let store = site.store().await;
    let start = async |transport: Arc<dyn Transport>| {
        OutboxRelay::new(&store).lease(Duration::from_secs(1)).start(&transport).await.unwrap()
    };
    let publish = async || {
        store.commit(Changes::new().publish("7", event())).await.unwrap();
        until(async || site.waiting().await == 0).await;
    };
    let _first = start(cut_off.clone()).await;
    publish().await;
    let _second = start(healthy).await;
    cut_off.lose_connection();
    publish().await;
}

#[tokio::test]
async fn a_running_client_is_refused_after_a_switch() {
    let site = Site::new();
    let post = site.client("main").await;
    save_later(&post).await.unwrap();
    let other = site.broker("other", "").await;
    site.tenants().await.switch_broker(&Tenant::named("/"), &other).await.unwrap();
    refusal(save_later(&post)).await;
}

#[tokio::test]
async fn a_durable_store_refuses_a_broker_in_memory() {
    let site = Site::new();
    let error = Postrider::connect_with_store("memory://", &site.url("store")).await.unwrap_err();
    assert!(error.to_string().contains("the broker is in memory"), "{error}");
    let memory = postrider::connect("memory://").await.unwrap();
    assert!(OutboxRelay::new(&site.store().await).start(&memory).await.is_err());
}

#[tokio::test]
async fn a_tool_means_the_tenant_of_its_prefix_and_broker() {
    let site = Site::new();
    site.save("main", "").await.unwrap();
    let (tenants, staging) = (site.tenants().await, Tenant::named("/:staging."));
    let (main, other) = (site.broker("main", "").await, site.broker("other", "").await);
    assert_eq!(tenants.scope("", Some(&main)).await.unwrap(), TenantScope::Whole);
    refusal(tenants.scope("staging.", None)).await;
    refusal(tenants.scope("", Some(&other))).await;

    tenants.add(&staging).await.unwrap();
    assert_eq!(tenants.scope("staging.", None).await.unwrap(), TenantScope::One(staging));
    assert_eq!(tenants.scope("", Some(&main)).await.unwrap(), TenantScope::One(Tenant::named("/")));
    assert!(matches!(tenants.scope("", None).await.unwrap(), TenantScope::Several(_)));
}

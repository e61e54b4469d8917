//! Programs on several virtual hosts, or with several prefixes, that share an outbox.

use std::{sync::Arc, time::Duration};

use postrider_core::{Consumer, Env, Transport};
use postrider_patterns::{
    Changes, Defaults, EventBus, Naming, OutboxRelay, Running, Store, Subscription,
    outbox::UnpublishedMessage,
    store::{Tenant, Tenants},
};
use postrider_transport_inmemory::InMemory;
use tokio::time::{sleep, timeout};

use crate::{
    outbox::{
        declare, is_empty, message, new_store, publish, receive, receive_in_order, unpublished,
        wait_until_empty,
    },
    support::{Created, Log, SECOND, World, eventually, record_warnings, tests},
};

const MINUTE: Duration = Duration::from_secs(60);

tests! {
    in_memory:
        each_virtual_host_gets_its_own_events,
        messages_of_an_absent_tenant_are_reported_until_they_are_reassigned,
        a_named_tenant_keeps_its_messages_on_another_virtual_host,
        messages_wait_for_the_relay_of_their_prefix,
        one_relay_serves_prefixes_that_have_none,
        messages_without_a_tenant_wait_if_two_virtual_hosts_have_relays,
        messages_without_a_tenant_follow_a_program_that_has_moved,
        messages_with_and_without_a_tenant_stay_in_order,

        unpublished_messages_return_to_their_tenant;
}

/// A program with a broker of its own, which stands for a virtual host.
struct Program {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
}

impl Program {
    async fn new<const N: usize>(world: &World, hosts: [&str; N]) -> [Self; N] {
        let transport = world.transport().await;
        let (store, env) = (new_store(&transport), transport.env());
        // Named brokers are shared by all tests of the process.
        let test = Env::system().new_id();
        hosts.map(|host| {
            let url = format!("memory://{host}-{test}");
            let transport: Arc<dyn Transport> =
                Arc::new(InMemory::connect_with(&url, env.clone()).unwrap());
            // As on a real broker, no other tenant takes its work over.
            let transport = Defaults::new().tenant(transport.virtual_host()).on(&transport);
            Self { transport, store: Arc::clone(&store) }
        })
    }

    fn with(&self, defaults: Defaults) -> Self {
        Self { transport: defaults.on(&self.transport), store: Arc::clone(&self.store) }
    }

    fn prefixed(&self, prefix: &str) -> Self {
        self.with(Defaults::new().naming(Naming::default().prefixed(prefix)))
    }

    fn tenant(&self) -> Tenant {
        Tenant::of(&self.transport)
    }

    async fn relay(&self) -> Running {
        OutboxRelay::new(&self.store).start(&self.transport).await.unwrap()
    }

    async fn queue(&self) -> Consumer {
        declare(&*self.transport, "q").await
    }

    async fn commit(&self, number: u32) {
        let changes = Changes::new().publish("a", message("q", "a", number));
        self.store.commit(changes.for_tenant(&self.tenant())).await.unwrap();
    }

    async fn reassign(&self, from: &Tenant) {
        Tenants::new(&self.store).reassign(from, &self.tenant()).await.unwrap();
    }
}

async fn assert_nothing_arrives(consumer: &mut Consumer) {
    assert!(timeout(2 * MINUTE, consumer.recv()).await.is_err());
}

async fn each_virtual_host_gets_its_own_events(world: &World) {
    let mut running = Vec::new();
    for (program, first) in Program::new(world, ["a", "b"]).await.into_iter().zip([0, 100]) {
        let (bus, orders) = (EventBus::new(&program.transport).await.unwrap(), Log::default());
        let log = orders.clone();
        let billing =
            Subscription::durable("billing", "orders").unordered().on(move |event: Created, _| {
                log.push(event.order);
                async { Ok(()) }
            });
        running.push((bus.subscribe(billing).await.unwrap(), program.relay().await));
        sleep(SECOND).await;
        for order in first..first + 20 {
            program.store.commit(bus.outbox(&Created { order }).unwrap()).await.unwrap();
        }
        let mut orders = eventually(|| orders.items(), |orders| orders.len() == 20).await;
        orders.sort_unstable();
        assert!(orders.into_iter().eq(first..first + 20));
    }
    assert!(running.iter().all(|(_, relay)| relay.stats().acked == 20));
}

async fn messages_of_an_absent_tenant_are_reported_until_they_are_reassigned(world: &World) {
    let (warnings, _guard) = record_warnings();
    let [old, new] = Program::new(world, ["old", "new"]).await;
    old.commit(1).await;
    let (mut queue, _relay) = (new.queue().await, new.relay().await);
    new.commit(2).await;
    assert_eq!(receive(&mut queue).await.1, 2);
    assert_nothing_arrives(&mut queue).await;
    let [warning] = &warnings.items()[..] else { panic!("{warnings:?}") };
    assert!(warning.contains(old.tenant().as_str()) && warning.contains("reassign"), "{warning}");

    new.reassign(&old.tenant()).await;
    assert_eq!(receive(&mut queue).await.1, 1);
}

async fn a_named_tenant_keeps_its_messages_on_another_virtual_host(world: &World) {
    let [old, new] = Program::new(world, ["old", "new"]).await;
    old.commit(1).await;
    let new = new.with(Defaults::new().tenant(old.transport.virtual_host()));
    let (mut queue, _relay) = (new.queue().await, new.relay().await);
    assert_eq!(receive(&mut queue).await.1, 1);
}

async fn messages_wait_for_the_relay_of_their_prefix(world: &World) {
    let [host] = Program::new(world, ["host"]).await;
    let (a, b, mut queue) = (host.prefixed("a."), host.prefixed("b."), host.queue().await);
    let (relay_a, relay_b) = (a.relay().await, b.relay().await);
    sleep(SECOND).await;
    relay_b.stop(SECOND).await;
    b.commit(1).await;
    assert_nothing_arrives(&mut queue).await;
    let _relay_b = b.relay().await;
    assert_eq!(receive(&mut queue).await.1, 1);
    assert_eq!(relay_a.stats().acked, 0);
}

async fn one_relay_serves_prefixes_that_have_none(world: &World) {
    let [host] = Program::new(world, ["host"]).await;
    let (prefixed, mut queue) = (host.prefixed("a."), host.queue().await);
    let central = host.relay().await;
    for number in 1..=3 {
        prefixed.commit(number).await;
        assert_eq!(receive(&mut queue).await.1, number);
    }
    let own = prefixed.relay().await;
    sleep(MINUTE).await;
    prefixed.commit(4).await;
    assert_eq!(receive(&mut queue).await.1, 4);
    wait_until_empty(&*host.store).await;
    assert_eq!([central.stats().acked, own.stats().acked], [3, 1]);
}

async fn messages_without_a_tenant_wait_if_two_virtual_hosts_have_relays(world: &World) {
    let (warnings, _guard) = record_warnings();
    let [a, b] = Program::new(world, ["a", "b"]).await;
    let (mut queue_a, mut queue_b) = (a.queue().await, b.queue().await);
    let (_relay_a, relay_b) = (a.relay().await, b.relay().await);
    sleep(MINUTE).await;
    // Also while the other program is down.
    relay_b.stop(SECOND).await;
    publish(&*a.store, "q", "a", 1).await;
    assert_nothing_arrives(&mut queue_a).await;
    assert!(warnings.items().iter().any(|line| line.contains("for_tenant")), "{warnings:?}");

    b.reassign(&Tenant::default()).await;
    let _relay_b = b.relay().await;
    assert_eq!(receive(&mut queue_b).await.1, 1);
}

async fn messages_without_a_tenant_follow_a_program_that_has_moved(world: &World) {
    let [old, new] = Program::new(world, ["old", "new"]).await;
    let relay = old.relay().await;
    sleep(MINUTE).await;
    relay.stop(SECOND).await;
    publish(&*new.store, "q", "a", 1).await;
    let (mut queue, _relay) = (new.queue().await, new.relay().await);
    // So far, the old program may be another one that is still running.
    assert!(timeout(MINUTE / 2, queue.recv()).await.is_err());
    sleep(MINUTE).await;
    assert_eq!(receive(&mut queue).await.1, 1);
}

async fn messages_with_and_without_a_tenant_stay_in_order(world: &World) {
    let [host] = Program::new(world, ["host"]).await;
    let (prefixed, mut queue) = (host.prefixed("a."), host.queue().await);
    // The first relay has the messages without a tenant.
    let first = host.relay().await;
    sleep(SECOND).await;
    let second = prefixed.relay().await;
    for number in (1..10).step_by(2) {
        publish(&*host.store, "q", "a", number).await;
        prefixed.commit(number + 1).await;
    }
    receive_in_order(&mut queue, 1, 10).await;
    wait_until_empty(&*host.store).await;
    assert_eq!([first.stats().acked, second.stats().acked], [5, 5]);
}

async fn unpublished_messages_return_to_their_tenant(world: &World) {
    let [a, b] = Program::new(world, ["a", "b"]).await;
    let (_relay_b, mut queue_b) = (b.relay().await, b.queue().await);
    let relay_a = a.relay().await;
    a.commit(1).await;
    sleep(11 * MINUTE).await;
    relay_a.stop(SECOND).await;
    assert!(is_empty(&*a.store).await);
    UnpublishedMessage::publish(&unpublished(&*a.store).await[0], &*a.store).await.unwrap();
    assert_nothing_arrives(&mut queue_b).await;
    let (mut queue_a, _relay_a) = (a.queue().await, a.relay().await);
    assert_eq!(receive(&mut queue_a).await.1, 1);
}

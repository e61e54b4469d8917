//! The steps of the guide for a renamed field with another unit, under traffic.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use postrider_patterns::{
    EventBus, RpcClient, RpcServer, Running, Subscription, WorkQueue, Worker,
};
use tokio::time::sleep;

use super::{Euros, Money, Price, answer, record};
use crate::support::{Log, Patterns, SECOND, World, eventually, sorted, tests, wait_until};

tests! {
    any_broker: a_rolling_deploy_and_its_rollback_keep_values_and_order;
}

#[derive(Default)]
struct Traffic {
    sends_new_messages: AtomicBool,
    sends_new_calls: AtomicBool,
    has_ended: AtomicBool,
    rounds: AtomicU64,
    tasks: Log<u64>,
    events: Log<u64>,
}

impl Traffic {
    async fn run(&self, world: &World) {
        async fn send(queue: &WorkQueue, bus: &EventBus, message: impl Money) {
            queue.submit(&message).await.unwrap();
            bus.publish(&message).await.unwrap();
        }
        let transport = world.transport().await;
        let (queue, bus) = (world.work_queue(&transport).await, world.bus(&transport).await);
        let client = RpcClient::new(&transport).await.unwrap();
        while !self.has_ended.load(Relaxed) {
            let amount = self.rounds.load(Relaxed);
            // Senders are replaced one by one too, so the versions of a key alternate.
            let (cents, is_new) = (amount * 100, amount.is_multiple_of(2));
            match is_new && self.sends_new_messages.load(Relaxed) {
                true => send(&queue, &bus, Price { cents }).await,
                false => send(&queue, &bus, Euros { amount }).await,
            }
            let reply = match is_new && self.sends_new_calls.load(Relaxed) {
                true => client.call("shop", &Price { cents }).await,
                false => client.call("shop", &Euros { amount }).await,
            };
            assert_eq!(reply.unwrap(), cents);
            self.rounds.fetch_add(1, Relaxed);
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn some_rounds(&self) {
        let goal = self.rounds.load(Relaxed) + 6;
        wait_until(|| self.rounds.load(Relaxed) >= goal).await;
    }

    async fn drained(&self) {
        let rounds = self.rounds.load(Relaxed);
        for log in [&self.tasks, &self.events] {
            eventually(|| log.items(), |all| (0..rounds).all(|it| all.contains(&(it * 100)))).await;
        }
    }

    async fn instance<T: Money>(&self, world: &World) -> [Running; 3] {
        let transport = world.transport().await;
        let prices =
            Subscription::durable("shop", "prices").ordered_by_key(2).on(record::<T>(&self.events));
        [
            Worker::new("price").on(record::<T>(&self.tasks)).start(&transport).await.unwrap(),
            world.bus(&transport).await.subscribe(prices).await.unwrap(),
            RpcServer::new("shop").method(answer::<T>).start(&transport).await.unwrap(),
        ]
    }

    async fn roll<T: Money>(&self, world: &World, instances: &mut [[Running; 3]]) {
        for instance in instances {
            let replaced = std::mem::replace(instance, self.instance::<T>(world).await);
            self.some_rounds().await;
            for part in replaced {
                assert_eq!(part.stats().dead_lettered, 0);
                part.stop(30 * SECOND).await;
            }
        }
    }
}

async fn a_rolling_deploy_and_its_rollback_keep_values_and_order(world: &World) {
    let traffic = Traffic::default();
    let mut instances =
        [traffic.instance::<Euros>(world).await, traffic.instance::<Euros>(world).await];
    let operator = async {
        traffic.some_rounds().await;
        // Tasks and events may be sent before any instance knows them.
        traffic.sends_new_messages.store(true, Relaxed);
        for part in [0, 1] {
            wait_until(|| instances.iter().any(|it| it[part].stats().postponed > 0)).await;
        }
        traffic.roll::<Price>(world, &mut instances).await;
        traffic.sends_new_calls.store(true, Relaxed);
        traffic.some_rounds().await;

        traffic.sends_new_messages.store(false, Relaxed);
        traffic.sends_new_calls.store(false, Relaxed);
        traffic.some_rounds().await;
        traffic.drained().await;
        traffic.roll::<Euros>(world, &mut instances).await;
        traffic.some_rounds().await;
        traffic.has_ended.store(true, Relaxed);
    };
    tokio::join!(traffic.run(world), operator);
    traffic.drained().await;

    let mut sent: Vec<_> = (0..traffic.rounds.load(Relaxed)).map(|it| it * 100).collect();
    assert_eq!(sorted(traffic.tasks.items()), sent);
    let mut events = traffic.events.items();
    // The sort is stable, so it keeps the order within each key.
    events.sort_by_key(|cents| cents % 3);
    sent.sort_by_key(|cents| cents % 3);
    assert_eq!(events, sent);
    assert!(instances.iter().flatten().all(|part| part.stats().dead_lettered == 0));
}

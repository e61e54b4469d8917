use postrider_core::{Binding, Exchange, Queue, Topology};
use postrider_patterns::{
    Aggregate, Codec, Defaults, Entity, EventBus, OutboxRelay, Repository, store::EventQuery,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    event_sourcing::{deposit, in_memory, withdraw},
    support::{Paid, World, take},
};

#[tokio::test(start_paused = true)]
async fn saved_events_are_published_in_order_under_their_ids() {
    let transport = World::in_memory().transport().await;
    let topology = Topology::new()
        .exchange(Exchange::topic("event_bus"))
        .queue(Queue::classic("audit"))
        .bind(Binding::queue("event_bus", "audit", "account.changed"));
    transport.declare(&topology).await.unwrap();

    let (store, accounts) = in_memory();
    let accounts = accounts.publish_to(&EventBus::new(&transport).await.unwrap());
    let deposit_and_withdraw = |cents| {
        accounts.update("7", move |account| {
            deposit(account, 5)?;
            withdraw(account, cents)
        })
    };
    deposit_and_withdraw(2).await.unwrap();
    deposit_and_withdraw(9).await.unwrap_err();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    deposit_and_withdraw(8).await.unwrap();

    let stored = store.events(&EventQuery::all(9)).await.unwrap();
    assert_eq!(stored.len(), 4);
    for event in stored {
        let message = take(&*transport, "audit").await;
        assert_eq!(message.message_id, Some(event.id.to_string().into()));
        assert_eq!(message.key.as_deref(), Some("7"));
        let body: Value = Codec::decode(message.content_type.as_deref(), &message.body).unwrap();
        assert_eq!(body["aggregate_id"], "7");
        assert_eq!(body["data"].to_string().as_bytes(), event.data);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_belong_to_the_tenant_of_their_bus() {
    let transport = World::in_memory().transport().await;
    let bus =
        async |tenant| EventBus::new(&Defaults::new().tenant(tenant).on(&transport)).await.unwrap();
    let accounts = in_memory().1.publish_to(&bus("shop").await);
    let accounts = accounts.publish_json(&bus("audit").await).await.unwrap();
    let mut account = accounts.load("7").await.unwrap();
    deposit(&mut account, 5).unwrap();
    let messages = accounts.changes(&account).unwrap().messages;
    assert!(messages.iter().map(|message| message.tenant.as_str()).eq(["shop", "audit"]));
}

#[tokio::test(start_paused = true)]
async fn no_repository_saves_an_event_without_the_publishing_that_its_entity_configures() {
    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Order(u64);

    impl Aggregate for Order {
        const TYPE: &'static str = "order";
        type Event = Paid;

        fn apply(&mut self, _: &Paid) {
            self.0 += 1;
        }

        fn configure_repository(orders: Repository<Self>, bus: &EventBus) -> Repository<Self> {
            orders.with_snapshots(1).publish_to(bus)
        }
    }

    let (store, mut order) = (in_memory().0, Entity::<Order>::new("7"));
    order.record(Paid { order: 7 });
    let plain = Repository::new(&store);
    let error = plain.save(&mut order).await.unwrap_err();
    assert!(error.message().contains("`Repository::with_bus`"), "{error}");
    assert_eq!(plain.load("7").await.unwrap().version(), 0);

    let bus = EventBus::new(&World::in_memory().transport().await).await.unwrap();
    Repository::with_bus(&store, &bus).with_snapshots(1).save(&mut order).await.unwrap();
    assert_eq!(store.messages(0, 9).await.unwrap().len(), 1);
    assert_eq!(plain.load("7").await.unwrap().0, 1);
}

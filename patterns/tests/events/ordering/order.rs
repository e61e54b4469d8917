use std::sync::Arc;

use postrider_core::{Address, ErrorKind, Message};
use postrider_patterns::Subscription;
use tokio::sync::Notify;

use super::{Handled, PARTITIONS, booked, bookings, connect, ledger, recording, stop};
use crate::support::{World, eventually, publish, tests};

tests! {
    any_broker:
        handles_the_events_of_each_key_in_order,
        slow_key_does_not_delay_other_keys,
        orders_events_of_plain_clients_and_accepts_events_without_a_key,
        rejects_invalid_or_changed_partitions;
}

async fn handles_the_events_of_each_key_in_order(world: &World) {
    let (_connection, bus) = connect(world).await;
    let handled = Handled::default();
    let running = bus.subscribe(recording(&handled)).await.unwrap();
    bus.publish_all(&bookings(20, 10)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 200).await;
    for of in 0..20 {
        assert_eq!(handled.of(&format!("account-{of}")), (0..10).collect::<Vec<_>>());
    }
    stop(running).await;
}

async fn slow_key_does_not_delay_other_keys(world: &World) {
    let (_connection, bus) = connect(world).await;
    let (handled, resume) = (Handled::default(), Arc::new(Notify::new()));
    let (log, resumed) = (handled.clone(), Arc::clone(&resume));
    let subscription = ledger(move |event, _| {
        let (log, resumed) = (log.clone(), Arc::clone(&resumed));
        async move {
            if event.account == "slow" && event.number == 0 {
                resumed.notified().await;
            }
            log.push(event);
            Ok(())
        }
    });
    let running = bus.subscribe(subscription.concurrency(2)).await.unwrap();
    bus.publish_all(&[0, 1, 2].map(|number| booked("slow", number))).await.unwrap();
    bus.publish_all(&bookings(20, 2)).await.unwrap();
    handled.wait_for(40).await;
    assert_eq!(handled.of("slow"), [0; 0]);
    resume.notify_one();
    handled.wait_for_account("slow", &[0, 1, 2]).await;
    stop(running).await;
}

async fn orders_events_of_plain_clients_and_accepts_events_without_a_key(world: &World) {
    let (connection, bus) = connect(world).await;
    let handled = Handled::default();
    let running = bus.subscribe(recording(&handled)).await.unwrap();
    let address = Address::exchange(world.naming().event_exchange(), "account.booked");
    for number in 0..10 {
        for (account, key) in [("plain", r#""plain""#), ("keyless", "null")] {
            let body = format!(
                r#"{{"aggregate_id":{key},"data":{{"account":"{account}","number":{number}}}}}"#
            );
            let message = Message::new(body).with_content_type("application/json");
            publish(&*connection.transport, address.clone(), message).await;
        }
    }
    handled.wait_for(20).await;
    assert_eq!(handled.of("plain"), (0..10).collect::<Vec<_>>());
    stop(running).await;
}

async fn rejects_invalid_or_changed_partitions(world: &World) {
    let (_connection, bus) = connect(world).await;
    let ephemeral =
        Subscription::ephemeral("watch").on_pattern("#", |_, _| async { Ok(()) }).ordered_by_key(4);
    let ledger = || recording(&Handled::default());
    for subscription in [ledger().ordered_by_key(0), ledger().ordered_by_key(65), ephemeral] {
        assert_eq!(bus.subscribe(subscription).await.unwrap_err().kind(), ErrorKind::Invalid);
    }

    let running = bus.subscribe(ledger()).await.unwrap();
    let changed = bus.subscribe(ledger().ordered_by_key(PARTITIONS - 1)).await;
    assert_eq!(changed.unwrap_err().kind(), ErrorKind::Mismatch);
    stop(running).await;

    let unordered = || {
        Subscription::durable("ledger", "others")
            .unordered()
            .on_pattern("account.#", |_, _| async { Ok(()) })
    };
    let running = bus.subscribe(unordered()).await.unwrap();
    let ordered = bus.subscribe(unordered().ordered_by_key(PARTITIONS)).await;
    assert_eq!(ordered.unwrap_err().kind(), ErrorKind::Mismatch);
    stop(running).await;
}

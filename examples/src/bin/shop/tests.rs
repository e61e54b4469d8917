//! The shop with lost connections and missing queues.

use std::sync::Arc;

use indicatif::ProgressBar;
use postrider::{
    Transport,
    core::{Queue, Topology},
    inmemory::InMemory,
    prelude::*,
};
use postrider_examples::units::{Cents, Day};

use crate::{
    process,
    services::{
        ended,
        messages::{Order, day_id},
        records::{read, total},
    },
    start_services,
};

const RUN_ID: &str = "run";

/// Returns orders of 1 to 25 CDs, spread over ten days.
fn orders(count: usize) -> Vec<Order> {
    let order = |index: usize| {
        let cds = u32::try_from(index % 25 + 1).unwrap();
        let day = Day::parse(&format!("199701{:02}", index * 10 / count + 1)).unwrap();
        let id = format!("{}/{index:06}", day_id(RUN_ID, day));
        Order { id, customer: 1, day, cds, price: Cents(u64::from(cds) * 1_600) }
    };
    (0..count).map(order).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_connections_do_not_change_the_result() {
    let connection = Arc::new(InMemory::connect("memory://").unwrap());
    let transport: Arc<dyn Transport> = connection.clone();
    let store = postrider::store("memory:").await.unwrap();
    let post = Postrider::new(&transport).with_store(&store);
    let _services = start_services(&post, false).await.unwrap();
    let (orders, bar) = (orders(1_000), ProgressBar::hidden());
    let lose_connections = async {
        for loss in 1..=10 {
            while bar.position() < loss * 90 {
                tokio::task::yield_now().await;
            }
            connection.drop_connection();
        }
    };
    let (results, ()) = tokio::join!(process(&post, RUN_ID, &orders, &bar), lose_connections);

    // Of 25 orders, inventory rejects the 5 with more than 20 CDs, and payment the 2 above $300.
    let results = results.unwrap();
    assert_eq!(results.completed, 18 * 40);
    assert_eq!(results.rejected.into_values().collect::<Vec<_>>(), [2 * 40, 5 * 40]);
    let read = async |kind| read(&*store, kind, RUN_ID).await.unwrap();
    let cds = 18 * 19 / 2 * 40;
    for (kind, records, amount) in [
        ("reservation", 20 * 40, cds),
        ("shipment", 18 * 40, cds),
        ("payment", 18 * 40, cds * 1_600),
        ("report", 10, cds * 1_600),
    ] {
        let found = read(kind).await;
        assert_eq!((found.len(), total(&found)), (records, amount), "{kind}");
    }
    assert_eq!(read("email").await.len(), 1_000);
}

#[tokio::test]
async fn reports_the_queue_of_a_failed_service() {
    let post = Postrider::connect_with_store("memory://", "memory:").await.unwrap();
    let services = start_services(&post, false).await.unwrap();
    let queue = Topology::new().queue(Queue::classic("rpc_payment"));
    post.transport().remove(&queue).await.unwrap();
    let error = ended(&services).await;
    assert!(error.starts_with("the consumer of queue 'rpc_payment' failed:"), "{error}");
}

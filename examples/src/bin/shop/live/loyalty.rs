//! The loyalty service: keeps the bonus points of each customer as events, and their total in a projection.

use std::{collections::HashSet, sync::Arc};

use postrider::{
    Aggregate, Changes, Context, Event, EventBus, HandlerError, Projection, Recorded, Repository,
    Service, Store, Subscription, Transport, View, with_state,
};
use serde::{Deserialize, Serialize};

use crate::services::messages::OrderShipped;

#[derive(Serialize, Deserialize)]
struct PointsEarned {
    order: String,
    points: u64,
}

impl Event for PointsEarned {
    const TYPE: &'static str = "customer.points_earned";
}

#[derive(Default)]
struct Customer {
    orders: HashSet<String>,
}

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = PointsEarned;

    fn apply(&mut self, event: &PointsEarned) {
        self.orders.insert(event.order.clone());
    }
}

pub(super) async fn service(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Service> {
    let subscription = Subscription::durable("loyalty", "points").on(with_state(store, earn));
    let projection = Projection::new("points", store).on(with_state(store, add_up));
    let bus = EventBus::new(transport).await?;
    Ok(Service::new("loyalty", transport).subscription(&bus, subscription).projection(projection))
}

async fn earn(
    store: Arc<dyn Store>,
    OrderShipped { order }: OrderShipped,
    _: Context,
) -> Result<(), HandlerError> {
    let (customers, id) = (Repository::<Customer>::new(&store), order.customer.to_string());
    let earned = customers.update(&id, |customer| {
        if !customer.orders.contains(&order.id) {
            customer.record(PointsEarned { order: order.id.clone(), points: order.price.0 / 100 });
        }
        Ok::<_, HandlerError>(())
    });
    earned.await.map(drop)
}

async fn add_up(
    store: Arc<dyn Store>,
    events: Vec<Recorded<PointsEarned>>,
    checkpoint: Changes,
) -> Result<(), HandlerError> {
    let points = View::<u64>::new("points", &store);
    let before = points.get("total").await?.unwrap_or(0);
    let total = before + events.iter().map(|earned| earned.event.points).sum::<u64>();
    Ok(store.commit(checkpoint.item(points.put("total", &total)?)).await?)
}

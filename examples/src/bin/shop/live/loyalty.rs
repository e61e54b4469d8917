//! The loyalty service: keeps the bonus points of each customer as events, and their total in a projection.

use std::{collections::HashSet, sync::Arc};

use postrider::{
    Aggregate, Projection, Recorded, Repository, RunningService, Store, prelude::*, with_state,
};
use serde::{Deserialize, Serialize};

use crate::services::messages::OrderShipped;

#[derive(Serialize, Deserialize, Event)]
#[event("customer.points_earned")]
struct PointsEarned {
    order: String,
    points: u64,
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

pub(super) async fn start(
    post: &Postrider,
    store: &Arc<dyn Store>,
) -> postrider::Result<RunningService> {
    let projection = Projection::new("points", store).on(with_state(store, add_up));
    let service = post.service("loyalty").state(Repository::<Customer>::new(store));
    service.event_in("points", earn).configure(|it| it.projection(projection)).start().await
}

async fn earn(
    customers: State<Repository<Customer>>,
    OrderShipped { order }: OrderShipped,
) -> Result<(), HandlerError> {
    let id = order.customer.to_string();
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

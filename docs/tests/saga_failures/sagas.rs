use postrider::{Aggregate, Entity};

use crate::saga_failures::{ID, Scene, done, undone};

fn with_services(service: ServiceBuilder) -> ServiceBuilder {
    service
        .method(async |_: CheckAddress| anyhow::Ok(()))
        .method(async |_: Charge| anyhow::Ok(done("charge")))
        .method(async |_: Refund| anyhow::Ok(undone("charge")))
        .method(async |_: Ship| anyhow::Ok(done("ship")).map(|()| "DHL-77".to_owned()))
}

async fn start_order(post: &Postrider) {
    post.saga(ID).start(&TakeOrder(7)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_order_is_shipped_or_refunded() {
    let attempt = |it: ServiceBuilder| {
        it.saga_fn(async |saga: Saga, TakeOrder(order): TakeOrder| try_order(&saga, order).await)
    };
    for scene in [
        Scene::new(2, |it| it.saga_fn(take_order)),
        Scene::new(3, |it| it.saga_fn(take_checked_order)),
        Scene::new(2, attempt),
    ] {
        scene
            .handlers(with_services)
            .run(start_order, async |_, ending| ending.has(&["charge"], &["ship"]))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_shipment_is_retried_or_has_a_fallback() {
    Scene::new(1, |it| it.saga_fn(ship_patiently))
        .handlers(with_services)
        .run(start_order, async |_, ending| ending.has(&[], &["ship"]))
        .await;
    Scene::new(1, |it| it.saga_fn(ship_or_collect))
        .handlers(with_services)
        .completes_from(0)
        .run(start_order, async |_, ending| assert!(ending.is_completed))
        .await;
}

#[derive(Serialize, Deserialize, Event)]
#[event("booked")]
struct Booked(i64);

#[derive(Default)]
struct Account(i64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;
    fn apply(&mut self, booked: &Booked) {
        self.0 += booked.0;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_keeps_the_sum() {
    fn book(account: &mut Entity<Account>, Book(cents): &Book) -> Result<(), HandlerError> {
        Ok(account.record(Booked(*cents)))
    }
    let start = async |post: &Postrider| {
        drop(post.saga(ID).start(&Transfer { from: "ann".into(), to: "bob".into(), cents: 300 }).await.unwrap())
    };
    Scene::new(2, |it| it.saga_fn(transfer))
        .handlers(|it| it.decide(book))
        .completes_from(1)
        .run(start, async |post, ending| {
            let cents = async |id| post.entities::<Account>().unwrap().load(id).await.unwrap().0;
            ending.is((cents("ann").await, cents("bob").await), (-300, 300), (0, 0));
        })
        .await;
}

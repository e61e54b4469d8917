use crate::saga_failures::{ID, Scene};

#[tokio::test(start_paused = true)]
async fn only_a_paid_record_leaves_the_stock() {
    let start = async |post: &Postrider| {
        post.saga(ID).start(&Checkout(Order { number: "7".into(), cents: 1_250 })).await.unwrap();
    };
    Scene::new(2, |it| it.saga_fn(checkout))
        .handlers(|it| it.method(reserve).method(release).method(charge))
        .run(start, async |post, ending| {
            let left =
                View::<u32>::new("stock", post.store().unwrap()).get("records").await.unwrap();
            ending.is(left.unwrap_or(100), 99, 100);
        })
        .await;
}

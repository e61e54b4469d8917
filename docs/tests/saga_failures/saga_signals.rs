use crate::saga_failures::{ID, Scene, done};

#[tokio::test(start_paused = true)]
async fn a_cart_is_packed_or_fails() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Cart).await.unwrap());
    Scene::new(1, |it| it.saga_fn(pack))
        .handlers(|it| it.task(async |_: Pack| anyhow::Ok(done("pack"))))
        .task_queue("pack")
        .run(start, async |_, ending| ending.has(&[], &["pack"]))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_month_is_charged_or_ends_the_subscription() {
    let start = async |post: &Postrider| {
        let due = post.transport().env().timestamp() - Duration::from_secs(1);
        post.saga(ID).start(&Subscription { due }).await.unwrap();
        post.saga::<Subscription>(ID).signal(&Unsubscribe).await.unwrap();
    };
    Scene::new(1, |it| it.saga_fn(subscription))
        .handlers(|it| it.task(async |_: Charge| anyhow::Ok(done("charge"))))
        .task_queue("charge")
        .run(start, async |_, ending| ending.has(&[], &["charge"]))
        .await;
}

use crate::saga_failures::{ID, Scene, done, step};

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

#[tokio::test(start_paused = true)]
async fn a_present_stays_in_the_cart_only_if_its_saga_completes() {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("give")]
    struct Give(String);

    async fn give(saga: Saga, Give(item): Give) -> Result<(), HandlerError> {
        saga.child(&Present(item)).await?;
        saga.run("wrap", async |key| step(key, async { Ok(()) }).await).await
    }
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Give("tea".into())).await.unwrap());
    Scene::new(1, |it| it.saga_fn(give).saga_fn(add_present).saga_fn(cart))
        .run(start, async |post, ending| {
            let _carts = post.service("carts").saga_fn(cart).start().await.unwrap();
            let cart = post.saga::<Cart>("cart-7");
            cart.signal(&CheckOut).await.unwrap();
            ending.is(cart.result().await.unwrap().len(), 1, 0);
        })
        .await;
}

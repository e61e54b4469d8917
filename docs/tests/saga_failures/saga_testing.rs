use crate::saga_failures::{ID, Scene, done, step, undone};

#[tokio::test(start_paused = true)]
async fn a_payment_is_made_or_refunded() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Pay(500)).await.unwrap());
    Scene::new(1, |it| it.saga_fn(pay))
        .handlers(|it| {
            it.method(async |_: Charge| anyhow::Ok(done("charge")))
                .method(async |_: Refund| anyhow::Ok(undone("charge")))
        })
        .run(start, async |_, ending| ending.has(&["charge"], &[]))
        .await;
}

async fn book_room(_: Postrider, key: StepKey, (): ()) -> Result<(), HandlerError> {
    step(key, async { Ok(done("room")) }).await
}

async fn cancel_room(_: Postrider, (): ()) -> anyhow::Result<()> {
    Ok(undone("room"))
}

#[tokio::test(start_paused = true)]
async fn a_room_is_booked_or_cancelled() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Trip).await.unwrap());
    Scene::new(1, |it| it.saga_fn(trip))
        .run(start, async |_, ending| ending.has(&["room"], &[]))
        .await;
}

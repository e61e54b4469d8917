use crate::saga_failures::{ID, Scene, done, step};

async fn book_courier(key: StepKey, _: Sealed<Address>) -> Result<bool, HandlerError> {
    step(key, async { Ok(done("courier")) }).await.map(|()| true)
}

#[tokio::test(start_paused = true)]
async fn a_courier_is_booked_or_the_delivery_fails() {
    let start = async |post: &Postrider| {
        let sealing = post.clone().with_keys(Keys::from_text(&Keys::new_line().unwrap()).unwrap());
        let address = Address { name: "Ann".into(), street: "Mill Lane".into() };
        let address = sealing.subject("customer/7").seal(&address).await.unwrap();
        post.saga(ID).start(&Deliver(address)).await.unwrap();
    };
    Scene::new(1, |it| it.saga_fn(deliver))
        .run(start, async |_, ending| ending.has(&[], &["courier"]))
        .await;
}

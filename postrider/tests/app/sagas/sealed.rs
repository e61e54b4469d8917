//! Repeated starts with sealed values.

use std::collections::HashSet;

use postrider::{
    ErrorKind,
    prelude::*,
    sealed::{Keys, Sealed},
};
use serde::{Deserialize, Serialize};

use super::{World, client, in_time};

#[derive(Serialize, Deserialize)]
struct Address {
    street: Sealed<String>,
    notes: HashSet<u8>,
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("ship")]
struct Ship(Sealed<Address>);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order(Ship);

async fn ship(_: Saga, _: Ship) -> Result<(), HandlerError> {
    Ok(())
}

async fn to(post: &Postrider, street: &str) -> Ship {
    let customer = post.subject("customer/7");
    let street = customer.seal(&street.to_owned()).await.unwrap();
    Ship(customer.seal(&Address { street, notes: (0..20).collect() }).await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_start_compares_sealed_values_if_it_can() {
    let world = World::new();
    let keys = Keys::from_text(&Keys::new_line().unwrap()).unwrap();
    let [web, shop] = [(); 2].map(|()| client(&world.broker, &world.store).with_keys(keys.clone()));
    let _service = shop.service("shop").saga_fn(ship).start().await.unwrap();
    let (same, corrected) = (to(&web, "High Street").await, to(&web, "Low Street").await);
    web.saga("1").start(&to(&web, "High Street").await).await.unwrap();

    for post in [&web, &shop] {
        post.saga("1").start(&same).await.unwrap();
        let started = post.saga("1").start(&corrected).await.map(drop);
        assert_eq!(started.map_err(|error| error.kind()), Err(ErrorKind::Conflict));
    }

    world.post.saga("1").start(&corrected).await.unwrap();
    web.subject("customer/7").erase().await.unwrap();
    web.saga("1").start(&corrected).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_detached_child_with_a_taken_id_compares_sealed_values() {
    let world = World::new();
    let post = world.post.with_keys(Keys::from_text(&Keys::new_line().unwrap()).unwrap());
    let order = async |saga: Saga, Order(ship): Order| {
        saga.child(&ship).id("1").detached().await;
        Ok::<_, HandlerError>(())
    };
    let _service = post.service("shop").saga_fn(ship).saga_fn(order).start().await.unwrap();
    for id in ["first", "same"] {
        in_time(post.saga(id).run(&Order(to(&post, "High Street").await))).await.unwrap();
    }
    let corrected = in_time(post.saga("other").run(&Order(to(&post, "Low Street").await))).await;
    assert!(format!("{corrected:?}").contains("another function or input"), "{corrected:?}");
}

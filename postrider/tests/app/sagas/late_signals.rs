//! No signal is dropped in silence: not behind the key of another, and not at the end of its saga.

use postrider::{ErrorKind, error::codes};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("cart", output = String)]
struct Cart;

#[derive(Serialize, Deserialize, Signal)]
#[signal("add")]
struct Add(String);

async fn cart(saga: Saga, _: Cart) -> Result<String, HandlerError> {
    let (Add(item), _) = saga.receive().await;
    saga.sleep(MINUTE).await;
    Ok(item)
}

#[tokio::test(start_paused = true)]
async fn a_key_does_not_hide_another_signal() {
    let world = World::new();
    let saga = world.post.saga("1").or_start(&Cart).with_key("request-1");
    let (tea, milk) = (Add("tea".into()), Add("milk".into()));
    saga.signal(&tea).await.unwrap();
    saga.signal(&tea).await.unwrap();
    assert_eq!(saga.signal(&milk).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(saga.signal_on_commit(&milk).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(saga.status().await.unwrap().unread_signals().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unread_signal_is_a_problem_until_it_is_dismissed() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(cart).sagas(|it| it.retention(MINUTE))).await;
    let saga = world.post.saga("1").or_start(&Cart);
    for item in ["tea", "milk"] {
        saga.signal(&Add(item.into())).await.unwrap();
    }
    assert_eq!(in_time(saga.result()).await.unwrap(), "tea");
    let late = HandlerError::from(saga.signal(&Add("jam".into())).await.unwrap_err());
    let unknown = world.post.saga::<Cart>("2").signal(&Add("jam".into())).await.unwrap_err();
    assert_eq!([late.code(), HandlerError::from(unknown).code()], [codes::SAGA_ENDED, "NOT_FOUND"]);

    sleep(30 * MINUTE).await;
    assert!(trouble(&world).await.contains("without reading the signal 'add'"));
    let sagas = world.post.saga_client().unwrap();
    sagas.dismiss("1").await.unwrap();
    assert_eq!(trouble(&world).await, "");
    sleep(30 * MINUTE).await;
    assert_eq!(sagas.status("1").await.unwrap(), None);
}

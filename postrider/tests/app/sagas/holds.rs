//! Which failures a saga holds by default, and how its caller learns of them.

use postrider::{ErrorClass, error::codes};
use serde::{Deserialize, Serialize};

use super::{bank::*, *};

#[derive(Serialize, Deserialize, Request)]
#[request("ship", service = "shipping")]
struct Ship;

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order(String);

async fn order(saga: Saga, Order(account): Order) -> Result<(), HandlerError> {
    saga.command(&account, &Book(-100)).undo(&Book(100)).await?;
    saga.request(&Ship).await
}

async fn shop(world: &World) -> RunningService {
    world.start(|it| it.saga_fn(order).decide(book)).await
}

async fn run(world: &World, account: &str) -> Result<(), HandlerError> {
    Ok(in_time(world.post.saga("1").run(&Order(account.to_owned()))).await?)
}

#[tokio::test(start_paused = true)]
async fn a_paid_order_outlasts_a_panic_or_an_absent_service() {
    for is_absent in [false, true] {
        let world = World::new();
        let _shop = shop(&world).await;
        let panics = async |_: Ship| -> anyhow::Result<()> { panic!("a planted panic") };
        let broken = if is_absent { None } else { Some(world.start(|it| it.method(panics)).await) };
        let error = run(&world, "ann").await.unwrap_err();
        assert_eq!((error.code(), error.http_status()), (codes::SAGA_HELD, 503));

        sleep(60 * MINUTE).await;
        if let Some(broken) = broken {
            broken.stop().await;
        }
        let _fixed = world.start(|it| it.method(async |_: Ship| anyhow::Ok(()))).await;
        sleep(11 * MINUTE).await;
        run(&world, "ann").await.unwrap();
        assert_eq!(balance(&world).await, -100);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_reaches_the_function_at_once() {
    for class in ErrorClass::ALL.into_iter().filter(|class| !class.is_retryable()) {
        let world = World::new();
        let _shop = shop(&world).await;
        let refuse = move |_: Ship| async move { Err::<(), _>(HandlerError::new(class, "no")) };
        let _shipping = world.start(|it| it.method(refuse)).await;
        assert_eq!(run(&world, "ann").await.unwrap_err().class(), class);
        assert_eq!(balance(&world).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unusable_id_is_the_fault_of_the_caller() {
    for id in ["", "a\0b", &"x".repeat(2_000)] {
        let world = World::new();
        let _shop = shop(&world).await;
        assert_eq!(run(&world, id).await.unwrap_err().http_status(), 400);
    }
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("delegate")]
enum Delegate {
    To(String),
    Fail,
}

async fn delegate(saga: Saga, input: Delegate) -> Result<(), HandlerError> {
    match input {
        Delegate::To(id) => saga.child(&Delegate::Fail).id(id).await,
        Delegate::Fail => saga.run("fail", async |_| Err(HandlerError::internal("a bug"))).await,
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_learns_of_the_hold_of_a_child() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(delegate)).await;
    let error = in_time(world.post.saga("1").run(&Delegate::To("2".to_owned()))).await.unwrap_err();
    assert!(error.is_held() && error.to_string().contains("child '2'"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_empty_id_of_a_child_fails_at_once() {
    let world = World::new();
    let _service = world.start(|it| it.saga_fn(delegate)).await;
    let result = in_time(world.post.saga("1").run(&Delegate::To(String::new()))).await;
    assert_eq!(code(result), "INVALID");
}

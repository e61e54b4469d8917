//! The events that a saga causes lead back to the message that has started it.

use serde::{Deserialize, Serialize};

use super::{bank::*, *};

#[derive(Serialize, Deserialize, Task)]
#[task("open")]
struct Open;

#[derive(Serialize, Deserialize, Task)]
#[task("fee")]
struct Fee;

#[derive(Serialize, Deserialize, Saga)]
#[saga("parent")]
struct Parent(bool);

#[derive(Serialize, Deserialize, Saga)]
#[saga("child")]
struct Child;

async fn parent(saga: Saga, Parent(is_first): Parent) -> Result<(), HandlerError> {
    if is_first {
        return saga.continue_as(&Parent(false)).await;
    }
    saga.command("ann", &Book(1)).undo(&Book(-1)).await?;
    saga.step("save", async |post: Postrider, cents: i64| save(&post, cents).await, 2).await?;
    saga.step("send", async |post: Postrider, cents: i64| post.send("ann", &Book(cents)).await, 5)
        .await?;
    saga.child(&Child).id("kid").await?;
    saga.task(&Fee).await?;
    Err(HandlerError::rejected("CLOSED", "the bank is closed"))
}

async fn child(saga: Saga, _: Child) -> Result<(), HandlerError> {
    saga.command("ann", &Book(3)).await
}

#[tokio::test(start_paused = true)]
async fn all_steps_continue_the_conversation_of_the_starter() {
    let world = World::new();
    let open = async |post: Postrider, _: Open| {
        post.with_metadata(&"teller-3")?.saga("7").start(&Parent(true)).await.map(drop)
    };
    let fee = async |post: Postrider, _: Fee| post.send("ann", &Book(4)).await;
    let _service =
        world.start(|it| it.saga_fn(parent).saga_fn(child).decide(book).task(open).task(fee)).await;
    let first = world.post.submit(&Open).await.unwrap().to_string();
    sleep(MINUTE).await;

    let history = world.post.entities::<Account>().unwrap().history("ann", 0, 10).await.unwrap();
    let found = history.iter().map(|entry| {
        let origin = entry.origin.as_ref().unwrap();
        assert_eq!(origin.correlation_id.as_ref(), Some(&first));
        (entry.recorded.event.0, origin.saga_id.as_deref().unwrap(), origin.metadata.as_str())
    });
    let teller = Some("teller-3");
    let expected = [
        (1, "7", teller),
        (2, "7", teller),
        (5, "7", teller),
        (3, "kid", teller),
        (4, "7", None),
        (-1, "7", teller),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert_eq!(world.post.saga::<Parent>("7").status().await.unwrap().conversation_id(), first);
}

//! Two services have the same name for a command or a projection.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use postrider::ErrorKind;
use tokio::time::sleep;

use super::*;

#[derive(Default)]
struct Card;

impl Aggregate for Card {
    const TYPE: &'static str = "card";
    type Event = Booked;

    fn apply(&mut self, _: &Booked) {}
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "card", reply = i64, kept)]
struct BookOnCard(i64);

fn book_on_card(card: &mut Entity<Card>, command: &BookOnCard) -> anyhow::Result<i64> {
    card.record(Booked(command.0));
    Ok(-1)
}

#[tokio::test(start_paused = true)]
async fn a_command_runs_once_while_its_service_is_renamed() -> anyhow::Result<()> {
    let post = connect();
    let _old = post.service("bank").decide(book).start().await?;
    let _new = post.service("accounts").decide(book).start().await?;
    for total in 1..=5 {
        assert_eq!(post.send("7", &Book(1)).await?, total);
    }
    sleep(10 * SECOND).await;
    assert_eq!(post.entities::<Account>()?.load("7").await?.version(), 5);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn services_without_a_store_share_the_commands_of_a_type() -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize, Command)]
    #[command("greet")]
    struct Greet;

    async fn greet(State(runs): State<Arc<AtomicU32>>, _: Greet) -> anyhow::Result<()> {
        runs.fetch_add(1, SeqCst);
        Ok(())
    }

    let (post, runs) = (Postrider::new(connect().transport()), Arc::new(AtomicU32::new(0)));
    let _old = post.service("mail").state(Arc::clone(&runs)).command(greet).start().await?;
    let _new = post.service("letters").state(Arc::clone(&runs)).command(greet).start().await?;
    for _ in 0..5 {
        post.send("7", &Greet).await?;
    }
    sleep(10 * SECOND).await;
    assert_eq!(runs.load(SeqCst), 5);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_command_without_its_type_of_entity_fails_with_that_cause() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").decide(book).start().await?;
    let error = post.send("7", &BookOnCard(5)).await.unwrap_err();
    let kept = post.result(&post.send_kept("7", &BookOnCard(5)).await?).await.unwrap_err();
    for error in [error.to_string(), kept.to_string()] {
        assert!(error.contains("for the entity type 'card'"), "{error}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_command_runs_only_on_its_own_type_of_entity() -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("charge")]
    struct Charge;

    async fn charge(saga: Saga, _: Charge) -> Result<(), HandlerError> {
        for _ in 0..4 {
            saga.command("8", &BookOnCard(5)).await?;
        }
        Ok(())
    }

    let post = connect();
    let _bank = post.service("bank").decide(book).start().await?;
    let error = post.service("cards").decide(book_on_card).start().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Mismatch && error.to_string().contains("'bank'"), "{error}");

    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(post.transport().env().clone()));
    let other = Postrider::new(post.transport()).with_store(&store);
    let _cards = other.service("cards").decide(book_on_card).start().await?;
    assert_eq!((post.send("7", &Book(5)).await?, post.send("8", &BookOnCard(5)).await?), (5, -1));

    for _ in 0..4 {
        assert_eq!(other.result(&other.send_kept("9", &BookOnCard(5)).await?).await?, -1);
        assert!(post.result(&post.send_kept("9", &Book(5)).await?).await? > 0);
    }
    let _shop = post.service("shop").saga_fn(charge).start().await?;
    post.saga("1").run(&Charge).await?;
    sleep(SECOND).await;
    assert_eq!(other.entities::<Card>()?.load("8").await?.version(), 5);
    assert_eq!(other.entities::<Card>()?.load("7").await?.version(), 0);
    assert_eq!(post.entities::<Account>()?.load("8").await?.version(), 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_projection_can_change_its_service_or_its_type_but_not_both() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").rows::<Balance>().start().await?;
    sleep(SECOND).await;
    let error = post.service("reports").rows::<next::Balance<1>>().start().await.unwrap_err();
    assert!(error.to_string().contains("choose another `NAME`"), "{error}");
    post.service("reports").rows::<Balance>().start().await?.stop().await;
    post.service("bank").rows::<next::Balance<1>>().start().await?.stop().await;
    Ok(())
}

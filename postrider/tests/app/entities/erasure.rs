use std::collections::BTreeSet;

use postrider::{
    Projection, RowKey,
    core::Error,
    dead_letters::DeadLetters,
    error::codes,
    store::{EventRecord, ItemQuery},
};
use tokio::time::sleep;

use super::*;

/// The accounts that have booked each amount.
#[derive(Default, Serialize, Deserialize)]
struct Payers(BTreeSet<String>);

impl ViewRow for Payers {
    const NAME: &'static str = "payers";
    type Entity = Account;
    const KEY: RowKey<Self> = RowKey::shared(
        |booked| Some(booked.event.0.to_string()),
        |mut row, id| {
            row.0.remove(id);
            Some(row).filter(|row| !row.0.is_empty())
        },
    );

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        row.0.insert(booked.aggregate_id().to_owned());
        Some(row)
    }
}

async fn payers(post: &Postrider) -> Result<String, Error> {
    let rows = post.rows::<Payers>()?.list("", 10).await?;
    Ok(rows.iter().map(|(cents, row)| format!("{cents}:{:?}", row.0)).collect::<Vec<_>>().join(" "))
}

#[tokio::test(start_paused = true)]
async fn an_erasure_reaches_the_rows_of_stopped_projections_and_the_origins() -> anyhow::Result<()>
{
    let post = connect().with_metadata(&"a clerk")?;
    let start = || post.service("bank").rows::<Balance>().rows::<Payers>().start();
    let service = start().await?;
    for (id, cents) in [("ann", 5), ("ann", 6), ("ben", 5)] {
        save(&post, id, cents).await;
    }
    assert_eq!(payers(&post).await?, r#"5:{"ann", "ben"} 6:{"ann"}"#);
    service.stop().await;

    post.entities::<Account>()?.erase("ann", Changes::new()).await?;
    assert_eq!(count(&post, "view/balances.v1").await, 1);
    assert_eq!(post.entities::<Account>()?.history("ann", 0, 9).await?.len(), 0);
    save(&post, "ann", 7).await;

    let _service = start().await?;
    assert_eq!(payers(&post).await?, r#"5:{"ben"} 7:{"ann"}"#);
    assert_eq!(balances(&post).await, [("ann".into(), 7), ("ben".into(), 5)]);
    post.entities::<Account>()?.erase("ann", Changes::new()).await?;
    for (kind, left) in [
        ("view/payers.v1", 1),
        ("postrider.contribution/payers.v1", 1),
        ("postrider.erasure_notice/payers.v1", 0),
    ] {
        assert_eq!(count(&post, kind).await, left, "{kind}");
    }
    assert!(Projection::list(post.store()?).await?.iter().all(|status| status.missed.is_empty()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_erasure_reaches_projections_that_start_during_it() -> anyhow::Result<()> {
    let post = connect();
    let store = Arc::clone(post.store()?);
    // An erasure reads the definitions, and then waits for this projection.
    let slow = Projection::new("slow", &store).on(move |_: Vec<Recorded<Booked>>, checkpoint| {
        let store = Arc::clone(&store);
        async move {
            sleep(4 * SECOND).await;
            Ok(store.commit(checkpoint).await?)
        }
    });
    save(&post, "ben", 5).await;
    save(&post, "ann", 5).await;
    let _slow = slow.start().await?;
    sleep(SECOND).await;

    let accounts = post.entities::<Account>()?;
    let starting = async {
        sleep(SECOND).await;
        let service = post.service("bank").rows::<Balance>().rows::<Payers>().start().await?;
        assert_eq!(payers(&post).await?, r#"5:{"ann", "ben"}"#);
        assert_eq!(balances(&post).await.len(), 2);
        anyhow::Ok(service)
    };
    let (erased, service) = tokio::join!(accounts.erase("ann", Changes::new()), starting);
    let _service = service?;
    erased?;

    assert_eq!(payers(&post).await?, r#"5:{"ben"}"#);
    assert_eq!(balances(&post).await, [("ben".into(), 5)]);
    assert!(Projection::list(post.store()?).await?.iter().all(|status| status.missed.is_empty()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stored_erasure_without_notices_is_reported_until_a_rebuild() -> anyhow::Result<()> {
    let post = connect();
    let store = post.store()?;
    let rows = post.rows::<Balance>()?;
    let _service = post.service("bank").rows::<Balance>().start().await?;
    save(&post.with_metadata(&"a clerk")?, "ann", 5).await;
    save(&post.with_metadata(&"a clerk")?, "ben", 6).await;
    save(&post.with_metadata(&"a clerk")?, "cat", 7).await;
    sleep(SECOND).await;
    let erasure = EventRecord {
        stream: "postrider.erased/1".into(),
        version: 1,
        id: store.env().new_id(),
        event_type: "postrider.erased".into(),
        type_version: 1,
        time: store.env().timestamp(),
        data: "{}".into(),
        origin: None,
    };
    post.commit(
        Changes::new().erase_stream("account/ann").erase_stream("account/ben").event(erasure),
    )
    .await?;
    save(&post, "ann", 1).await;
    assert_eq!(
        (rows.get("ann").await?, rows.get("ben").await?),
        (Some(Balance { cents: 1 }), None)
    );
    assert_eq!(post.entities::<Account>()?.history("ann", 0, 1).await?[0].origin, None);

    rows.caught_up().await?;
    assert!(
        Projection::list(store).await?[0]
            .describe_missed()
            .is_some_and(|text| text.contains("erasure was incomplete"))
    );
    Projection::rebuild(store, rows.name(), &[]).await?;
    assert_eq!(balances(&post).await, [("ann".into(), 1), ("cat".into(), 7)]);
    assert!(Projection::list(store).await?[0].missed.is_empty());
    Ok(())
}

#[derive(Serialize, Deserialize, Command)]
#[command("greet", entity = "account", reply = String, kept)]
struct Greet(String);

fn greet(account: &mut Entity<Account>, Greet(name): &Greet) -> Result<String, HandlerError> {
    if name.ends_with('?') {
        return Err(HandlerError::rejected("UNKNOWN", format!("who is {name}")));
    }
    if name.ends_with('…') {
        return Err(HandlerError::postpone(600 * SECOND));
    }
    account.record(Booked(1));
    Ok(format!("hello, {name}"))
}

#[tokio::test(start_paused = true)]
async fn an_erasure_leaves_no_command_reply_or_dead_letter_of_its_entity() -> anyhow::Result<()> {
    let post = connect();
    let _service = post.service("bank").decide(greet).start().await?;
    let repeat = async || {
        let options = CallOptions::default().with_idempotency_key("first");
        post.send_with("Anneke", &Greet("Anneke".into()), options).await
    };
    repeat().await?;
    post.send("Anneke", &Greet("Anneke?".into())).await.unwrap_err();
    let mut ids = Vec::new();
    for name in ["Anneke", "Anneke?", "Anneke…", "Anneke"] {
        ids.push(post.send_kept("Anneke", &Greet(name.into())).await?);
    }
    ids.push(
        post.send_kept_with(
            "Anneke",
            &Greet("Anneke…".into()),
            SubmitOptions::default().unordered(),
        )
        .await?,
    );
    let other = post.send_kept("ben", &Greet("Ben?".into())).await?;
    sleep(10 * SECOND).await;

    post.entities::<Account>()?.erase("Anneke", Changes::new()).await?;
    for kind in [
        "postrider.task",
        "idempotency_key",
        "postrider.lined_command",
        "postrider.line_head",
        "postrider.erased_letters",
    ] {
        for item in post.store()?.items(&ItemQuery::new(kind, 100)).await? {
            assert!(!String::from_utf8_lossy(&item.data).contains("Anneke"), "{kind}: {item:?}");
        }
    }
    assert_eq!(repeat().await.unwrap_err().code(), codes::ERASED);
    assert!(post.result(&ids[0]).await.unwrap_err().to_string().contains("was erased"));
    sleep(60 * SECOND).await;
    let letters = DeadLetters::of(post.transport(), "greet").peek(10).await?;
    assert!(
        letters.iter().map(|it| it.message().message_id.as_deref()).eq([Some(other.as_str())]),
        "{letters:?}"
    );
    sleep(1_200 * SECOND).await;
    assert_eq!(post.entities::<Account>()?.load("Anneke").await?.version(), 0);
    for id in &ids[1..] {
        let task = post.status(id).await?;
        assert!(
            task.status == StoredStatus::Cancelled && !format!("{task:?}").contains("Anneke"),
            "{task:?}"
        );
    }
    assert_eq!(
        post.result(&post.send_kept("Anneke", &Greet("Cat".into())).await?).await?,
        "hello, Cat"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_kept_command_can_erase_its_own_entity() -> anyhow::Result<()> {
    let post = connect();
    let forget = async |post: Postrider, _: Greet| {
        post.entities::<Account>()?.erase("ann", Changes::new()).await?;
        anyhow::Ok("done".to_owned())
    };
    let erasure = post.send_kept("ann", &Greet(String::new())).await?;
    let later = post.send_kept("ann", &Book(1)).await?;
    let _service = post.service("bank").decide(book).kept_command(forget).start().await?;
    assert_eq!(post.result(&erasure).await?, "done");
    assert_eq!(post.wait(&later).await?.status, StoredStatus::Cancelled);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_undo_changes_no_entity_with_an_erased_id() -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("order")]
    struct Order;

    async fn order(saga: Saga, _: Order) -> Result<(), HandlerError> {
        saga.command("ann", &Book(-5)).undo(&Book(5)).await?;
        saga.command("ben", &Book(3)).undo(&Book(-3)).await?;
        saga.command("cy", &Book(2)).undo(&Book(-2)).await?;
        saga.command("ann", &Book(-1)).undo_command("refunds", &Book(1)).await?;
        saga.sleep(10 * SECOND).await;
        Err(HandlerError::rejected("NO", "declined"))
    }

    let post = connect();
    let _service = post.service("bank").decide(book).saga_fn(order).start().await?;
    post.send("ann", &Book(6)).await?;
    let (saga, accounts) = (post.saga("1"), post.entities::<Account>()?);
    saga.start(&Order).await?;
    sleep(SECOND).await;
    accounts.erase("ann", Changes::new()).await?;
    // This erasure fails, so the undo is still due.
    accounts.erase("cy", Changes::new().expect_stream("absent", 1)).await.unwrap_err();
    // As after their retention.
    let store = post.store()?;
    for reply in store.items(&ItemQuery::new("idempotency_key", 100)).await? {
        let expiry = postrider::store::ItemChange::delete("idempotency_key", reply.key);
        store.commit(Changes::new().item(expiry)).await?;
    }
    accounts.erase("ben", Changes::new()).await?;
    post.send("ben", &Book(7)).await?;
    assert!(saga.result().await.unwrap_err().to_string().contains("declined"));
    assert_eq!((accounts.load("ben").await?.0, accounts.load("cy").await?.0), (7, 0));
    assert_eq!((accounts.load("ann").await?.version(), accounts.load("refunds").await?.0), (0, 1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_undo_is_due_if_only_another_entity_of_its_step_was_erased() -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("order")]
    struct Order;

    #[derive(Serialize, Deserialize, Command)]
    #[command("share", entity = "account")]
    struct Share;

    async fn share(post: Postrider, _: Share) -> Result<(), HandlerError> {
        let accounts = post.entities::<Account>()?;
        let mut changes = Changes::new();
        for id in ["ann", "ben"] {
            let mut account = accounts.load(id).await?;
            account.record(Booked(5));
            changes = changes.and(accounts.changes(&account)?);
        }
        post.commit_reply(changes, ()).await
    }

    async fn order(saga: Saga, _: Order) -> Result<(), HandlerError> {
        saga.command("ann", &Share).undo(&Book(-5)).await?;
        saga.sleep(10 * SECOND).await;
        Err(HandlerError::rejected("NO", "declined"))
    }

    let post = connect();
    let _service = post.service("bank").decide(book).command(share).saga_fn(order).start().await?;
    let (saga, accounts) = (post.saga("1"), post.entities::<Account>()?);
    saga.start(&Order).await?;
    sleep(SECOND).await;
    accounts.erase("ben", Changes::new()).await?;
    saga.result().await.unwrap_err();
    assert_eq!(accounts.load("ann").await?.version(), 2);
    Ok(())
}

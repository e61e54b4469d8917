use std::collections::BTreeSet;

use postrider::{Projection, RowKey, core::Error, store::EventRecord};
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

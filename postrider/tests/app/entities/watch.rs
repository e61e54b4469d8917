//! Streams of the changes of a row.

use futures_util::{FutureExt, StreamExt};
use postrider::{Projection, RowKey};
use tokio::time::{sleep, timeout};

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Sum(i64);

impl ViewRow for Sum {
    const NAME: &'static str = "sum";
    type Entity = Account;
    const KEY: RowKey<Self> = RowKey::<Self>::shared(|_| Some("all".into()), |_, _| None);

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        Some(Self(row.map_or(0, |row| row.0) + booked.event.0))
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_gets_the_newest_value_and_no_gap_of_a_rebuild() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").decide(book).rows::<Balance>().rows::<Sum>().start().await?;
    let (mut ann, mut sum) =
        (post.rows::<Balance>()?.watch("ann"), post.rows::<Sum>()?.watch("all"));
    let mut next = async || {
        sleep(SECOND).await;
        let both = async { (ann.next().await, sum.next().await) };
        let (ann, sum) = timeout(SECOND, both).await.ok()?;
        Some((ann?.unwrap().map(|row| row.cents), sum?.unwrap().map(|row| row.0)))
    };
    assert_eq!(next().await, Some((None, None)));
    for cents in [1, 2, 4] {
        post.send("ann", &Book(cents)).await?;
    }
    assert_eq!(next().await, Some((Some(7), Some(7))));
    // The row is deleted and created again.
    post.send("ann", &Book(-7)).await?;
    post.send("ann", &Book(5)).await?;
    let own = post.rows::<Balance>()?.watch("ann").next().await.unwrap()?;
    assert_eq!(own, Some(Balance { cents: 5 }));
    assert_eq!(next().await, Some((Some(5), Some(5))));
    for name in ["balances.v1", "sum.v1"] {
        Projection::rebuild(post.store()?, name, &[]).await?;
    }
    assert_eq!(next().await, None);
    assert!(sum.next().now_or_never().is_none());
    post.entities::<Account>()?.erase("ann", Changes::new()).await?;
    assert_eq!((ann.next().await.unwrap()?, sum.next().await.unwrap()?), (None, None));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_event_that_cannot_be_applied_ends_the_stream_with_its_error() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").decide(book).start().await?;
    let mut ann = post.rows::<Balance>()?.watch("ann");
    assert_eq!(ann.next().await.unwrap()?, None);
    post.send("ann", &Book(13)).await?;
    assert!(ann.next().await.unwrap().unwrap_err().to_string().contains("unlucky"));
    assert!(ann.next().await.is_none());
    Ok(())
}

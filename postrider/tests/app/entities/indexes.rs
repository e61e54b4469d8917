//! Queries on the indexes of rows.

use std::ops::Bound::{Excluded, Included, Unbounded};

use postrider::{ErrorKind, Index, Indexes, Projection, event_sourcing::Find};

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Total<const INDEXED: bool = true> {
    name: String,
    cents: i64,
}

const BY_CENTS: Index<Total, bool, i64> =
    Index::new("by_cents", |row| Some((row.cents % 2 == 0, row.cents)));
const BY_NAME: Index<Total, (), String> =
    Index::new("by_name", |row| (row.cents < 100).then(|| ((), row.name.clone())));

macro_rules! total {
    ($indexed:literal, $indexes:expr) => {
        impl ViewRow for Total<$indexed> {
            const NAME: &'static str = "totals";
            const INDEXES: Indexes<Self> = $indexes;
            type Entity = Account;

            fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
                let cents = row.map_or(0, |row| row.cents) + booked.event.0;
                Some(Self { name: booked.aggregate_id().to_owned(), cents })
            }
        }
    };
}

total!(true, &[&BY_CENTS, &BY_NAME]);
total!(false, &[]);

/// Reads all pages, with two rows on each.
async fn keys<O: postrider::event_sourcing::IndexValue>(
    query: impl Fn() -> Find<Total, O>,
) -> Vec<String> {
    let (mut keys, mut cursor) = (Vec::new(), None::<String>);
    loop {
        let page = query().after(cursor.as_deref()).take(2).await.unwrap();
        assert!(cursor.is_none() || !page.rows.is_empty(), "a cursor has led to an empty page");
        keys.extend(page.rows.into_iter().map(|(key, _)| key));
        cursor = page.next;
        if cursor.is_none() {
            return keys;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_has_its_group_range_and_direction() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").decide(book).rows::<Total>().start().await?;
    for (id, cents) in [("al", 4), ("ann", 2), ("anna", 4), ("ben", 3), ("cat", 256), ("dan", 4)] {
        post.send(id, &Book(cents)).await?;
    }
    let totals = post.rows::<Total>()?;
    let even = || totals.find(&BY_CENTS, &true);
    assert_eq!(keys(even).await, ["ann", "al", "anna", "dan", "cat"]);
    assert_eq!(keys(|| even().descending()).await, ["cat", "dan", "anna", "al", "ann"]);
    assert_eq!(keys(|| even().range(..4)).await, ["ann"]);
    assert_eq!(keys(|| even().range(3..=4).descending()).await, ["dan", "anna", "al"]);
    assert_eq!(keys(|| even().range((Excluded(4), Unbounded))).await, ["cat"]);
    assert!(keys(|| even().range((Included(9), Excluded(3)))).await.is_empty());
    assert_eq!(keys(|| totals.find(&BY_NAME, &()).prefix("an")).await, ["ann", "anna"]);
    assert_eq!(keys(|| totals.find(&BY_NAME, &())).await, ["al", "ann", "anna", "ben", "dan"]);

    // The reads before have found the rows unchanged.
    post.send("ben", &Book(1)).await?;
    post.entities::<Account>()?.erase("al", Changes::new()).await?;
    assert_eq!(keys(|| even().range(4..5)).await, ["anna", "ben", "dan"]);
    let cursor = even().take(1).await?.next;
    Projection::rebuild(post.store()?, totals.name(), &[]).await?;
    assert_eq!(even().after(cursor.as_deref()).take(9).await?.rows.len(), 4);

    let others = [
        even().descending().after(cursor.as_deref()),
        totals.find(&BY_CENTS, &false).after(cursor.as_deref()),
        even().after(Some("%")),
    ];
    for query in others {
        assert_eq!(query.take(1).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn limits_are_exact_for_orders_that_are_too_long_for_a_key() -> anyhow::Result<()> {
    let post = connect();
    let _bank = post.service("bank").decide(book).rows::<Total>().start().await?;
    let long = |end: &str| "x".repeat(600) + end;
    for end in ["a", "b1", "b2", "b3", "c"] {
        post.send(&long(end), &Book(1)).await?;
    }
    let totals = post.rows::<Total>()?;
    let all = || totals.find(&BY_NAME, &());
    assert_eq!(keys(|| all().prefix(&long("b"))).await, ["b1", "b2", "b3"].map(long));
    assert_eq!(
        keys(|| all().range(long("b3")..=long("c")).descending()).await,
        ["c", "b3"].map(long)
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_new_index_needs_a_new_version() -> anyhow::Result<()> {
    let post = connect();
    let old = post.service("bank").decide(book).rows::<Total<false>>().start().await?;
    post.send("ann", &Book(2)).await?;
    post.rows::<Total<false>>()?.caught_up().await?;
    old.stop().await;
    let read = post.rows::<Total>()?.find(&BY_CENTS, &true).take(1).await.unwrap_err();
    let start = post.service("bank").rows::<Total>().start().await.unwrap_err();
    for error in [read, start] {
        assert!(
            error.to_string().contains("by_cents") && error.to_string().contains("raise `VERSION`"),
            "{error}"
        );
    }
    Ok(())
}

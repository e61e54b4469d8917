//! A deploy adds a field to an event or a row.

use postrider::{ErrorKind, error::codes, store::ItemChange};

use super::*;

mod old {
    use super::*;

    #[derive(Serialize, Deserialize, Event)]
    #[event("paid", ignores = "note")]
    pub(super) struct Paid {
        pub(super) cents: i64,
    }

    #[derive(Default)]
    pub(super) struct Account(pub(super) i64);

    impl Aggregate for Account {
        const TYPE: &'static str = "account";
        type Event = Paid;

        fn apply(&mut self, paid: &Paid) {
            self.0 += paid.cents;
        }
    }

    pub(super) fn book(account: &mut Entity<Account>, command: &Book) -> anyhow::Result<i64> {
        account.record(Paid { cents: command.0 });
        Ok(account.0)
    }
}

#[derive(Serialize, Deserialize, Event)]
#[event("paid")]
struct Paid {
    cents: i64,
    fee: Option<i64>,
    note: String,
}

#[derive(Default)]
struct WithFees;

impl Aggregate for WithFees {
    const TYPE: &'static str = "account";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

async fn pay(post: &Postrider, id: &str, fee: Option<i64>) -> anyhow::Result<()> {
    let record = |account: &mut Entity<WithFees>| {
        account.record(Paid { cents: 100, fee, note: "thanks".into() });
        anyhow::Ok(())
    };
    post.entities::<WithFees>()?.update(id, record).await
}

#[tokio::test(start_paused = true)]
async fn an_old_release_refuses_an_event_with_a_field_that_it_would_lose() -> anyhow::Result<()> {
    let post = connect();
    pay(&post, "before", Some(10)).await?;
    post.commit(Changes::new().item(ItemChange::put("postrider.unchecked_events", "", "1")))
        .await?;
    pay(&post, "free", None).await?;
    pay(&post, "after", Some(10)).await?;

    let _old = post.service("bank").decide(old::book).start().await?;
    for id in ["before", "free"] {
        assert_eq!(post.send(id, &Book(-100)).await?, 0);
    }
    let error = post.send("after", &Book(-100)).await.unwrap_err();
    assert_eq!(error.code(), codes::UNREADABLE_ENTITY);
    let error = post.entities::<old::Account>()?.load("after").await.unwrap_err();
    assert!(format!("{error:?}").contains("ignores"), "{error:?}");
    Ok(())
}

#[derive(Default, Serialize, Deserialize)]
struct Nested<T> {
    inner: T,
}

impl<T: Default + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static> ViewRow
    for Nested<T>
{
    const NAME: &'static str = "nested";
    type Entity = Account;

    fn project(row: Option<Self>, _: &Recorded<Booked>) -> Option<Self> {
        Some(row.unwrap_or_default())
    }
}

#[tokio::test(start_paused = true)]
async fn a_struct_within_a_row_cannot_gain_a_field_without_a_new_version() -> anyhow::Result<()> {
    #[derive(Default, Serialize, Deserialize)]
    struct First {
        count: u8,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Second {
        count: u8,
        largest: Option<i64>,
    }

    let post = connect();
    let first = post.service("bank").rows::<Nested<First>>().start().await?;
    save(&post, "7", 5).await;
    post.rows::<Nested<First>>()?.caught_up().await?;
    first.stop().await;
    let error = post.service("bank").rows::<Nested<Second>>().start().await.unwrap_err();
    assert!(error.to_string().contains("raise `VERSION`"), "{error}");
    let read = post.rows::<Nested<Second>>()?.get("7").await;
    assert_eq!(read.err().map(|error| error.kind()), Some(ErrorKind::Mismatch));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_writer_continues_the_state_of_a_long_entity() -> anyhow::Result<()> {
    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

    static APPLIED: AtomicU32 = AtomicU32::new(0);

    #[derive(Default)]
    struct Counted(i64);

    impl Aggregate for Counted {
        const TYPE: &'static str = "account";
        type Event = Booked;

        fn apply(&mut self, event: &Booked) {
            APPLIED.fetch_add(1, SeqCst);
            self.0 += event.0;
        }
    }

    let post = connect();
    let accounts = post.entities::<Counted>()?;
    let add = async |events: i64| {
        let record = |account: &mut Entity<Counted>| {
            (0..events).for_each(|_| account.record(Booked(1)));
            anyhow::Ok(account.0)
        };
        accounts.update("7", record).await
    };
    add(300).await?;
    save(&post, "7", 5).await;
    assert_eq!((add(1).await?, APPLIED.load(SeqCst)), (306, 302));
    accounts.erase("7", Changes::new()).await?;
    assert_eq!(add(1).await?, 1);
    Ok(())
}

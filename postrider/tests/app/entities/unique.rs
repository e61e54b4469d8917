//! Unique values, and their races with each other and with erasures.

use postrider::{
    Error, ErrorKind, Unique,
    sealed::{KeyStore, Keys, Sealed},
    store::ItemQuery,
};

use super::*;

const PLAIN: Unique<Account, String> = Unique::new("email");
const EMAIL: Unique<Account, Sealed<String>> = Unique::new("email");

fn keys() -> Keys {
    Keys::from_text(&Keys::new_line().unwrap()).unwrap()
}

/// The subject has the ID of the entity.
async fn claim(post: &Postrider, id: &str, email: &str) -> Result<Changes, Error> {
    let accounts = post.entities::<Account>()?;
    let mut account = accounts.load(id).await?;
    account.record(Booked(1));
    account.on_commit().reserve(&EMAIL, &post.subject(id).seal(&email.to_owned()).await?);
    accounts.save_on_commit(&account).await
}

async fn reserve(post: &Postrider, id: &str, email: &str) -> Result<(), String> {
    let reserving = async { post.commit(claim(post, id, email).await?).await };
    reserving.await.map_err(|error| HandlerError::from(error).code().to_owned())
}

async fn holder(post: &Postrider, email: &str) -> Option<String> {
    post.entities::<Account>().unwrap().holder(&EMAIL, email).await.unwrap()
}

async fn stored(post: &Postrider) -> usize {
    post.store().unwrap().items(&ItemQuery::new("postrider.unique_value", 10)).await.unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn one_entity_holds_a_value_until_it_changes_or_is_erased() -> anyhow::Result<()> {
    let lines = [Keys::new_line()?, Keys::new_line()?];
    let post = connect().with_keys(Keys::from_text(&lines[0])?);
    let accounts = post.entities::<Account>()?;
    let record = |account: &mut Entity<Account>| {
        account.record(Booked(1));
        account.on_commit().reserve(&PLAIN, &"a".to_owned());
        Ok::<_, Error>(())
    };
    accounts.update("1", record).await?;
    assert_eq!(
        reserve(&post, "2", "a").await,
        Err("TAKEN".into()),
        "it was reserved before it was sealed"
    );
    for email in ["a", "a", "b"] {
        assert_eq!((reserve(&post, "1", email).await, stored(&post).await), (Ok(()), 1));
    }
    assert_eq!((holder(&post, "a").await, holder(&post, "b").await), (None, Some("1".into())));

    KeyStore::new(post.store()?)
        .rewrap(&Keys::from_text(&format!("{}\n{}", lines[1], lines[0]))?)
        .await?;
    let post = post.with_keys(Keys::from_text(&lines[1])?);
    assert_eq!(reserve(&post, "2", "b").await, Err("TAKEN".into()));
    accounts.erase("1", Changes::new()).await?;
    assert_eq!((stored(&post).await, reserve(&post, "2", "b").await), (0, Ok(())));
    post.subject("2").erase().await?;
    assert_eq!((stored(&post).await, reserve(&post, "3", "b").await), (0, Ok(())));
    let mut account = accounts.load("3").await?;
    account.on_commit().release(&EMAIL);
    accounts.save(&mut account).await?;
    assert_eq!(stored(&post).await, 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_later_of_two_racing_commits_conflicts() -> anyhow::Result<()> {
    let post = connect().with_keys(keys());
    let conflicts = async |changes| {
        post.commit(changes).await.is_err_and(|error| error.kind() == ErrorKind::Conflict)
    };
    let late = claim(&post, "1", "a").await?;
    reserve(&post, "2", "a").await.unwrap();
    assert!(conflicts(late).await, "two claims");

    let late = claim(&post, "2", "b").await?;
    post.subject("2").erase().await?;
    assert!(conflicts(late).await, "a claim after an erasure");

    let late = post.subject("1").erase_on_commit().await?;
    reserve(&post, "1", "a").await.unwrap();
    assert!(conflicts(late).await, "an erasure after a claim");

    let accounts = post.entities::<Account>()?;
    let mut first = accounts.load("1").await?;
    first.on_commit().release(&EMAIL);
    let late = accounts.save_on_commit(&first).await?;
    post.subject("1").erase().await?;
    reserve(&post, "3", "a").await.unwrap();
    assert!(conflicts(late).await, "the release of a value that has a new holder");
    assert_eq!((holder(&post, "a").await, stored(&post).await), (Some("3".into()), 1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_erasure_in_another_store_frees_the_value() -> anyhow::Result<()> {
    let subjects: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let post = connect().with_keys(keys().in_store(&subjects));
    reserve(&post, "1", "a").await.unwrap();
    KeyStore::new(&subjects).erase(&["1"]).await?;
    assert_eq!((holder(&post, "a").await, reserve(&post, "2", "a").await), (None, Ok(())));
    post.entities::<Account>()?.erase("1", Changes::new()).await?;
    assert_eq!((holder(&post, "a").await, stored(&post).await), (Some("2".into()), 1));
    Ok(())
}

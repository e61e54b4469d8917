//! The time and the effects of a decision.

use std::sync::Mutex;

use postrider::Unique;
use tokio::time::sleep;

use super::*;

const NAME: Unique<Account, String> = Unique::new("name").with_code("NAME_TAKEN");

#[derive(Debug, PartialEq, Serialize, Deserialize, Task, Saga)]
#[task("mail")]
#[saga("audit")]
struct Notice(String, i64);

#[derive(Serialize, Deserialize, Command)]
#[command("open", entity = "account")]
struct Open(String, i64);

fn open(account: &mut Entity<Account>, Open(name, cents): &Open) -> Result<(), HandlerError> {
    let (id, now) = (account.id().to_owned(), account.now().timestamp_micros());
    account.on_commit().submit(Notice(id.clone(), now));
    account.on_commit().send_kept("fees", Book(1));
    account.on_commit().start_saga(&id, Notice(id.clone(), 0));
    account.on_commit().reserve(&NAME, name);
    if *cents != 0 {
        book(account, &Book(*cents))?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn effects_are_committed_once_with_the_reply_or_not_at_all() -> anyhow::Result<()> {
    type Mails = Arc<Mutex<Vec<Notice>>>;
    async fn mail(State(mails): State<Mails>, notice: Notice) -> anyhow::Result<()> {
        mails.lock().unwrap().push(notice);
        Ok(())
    }

    let (post, mails) = (connect(), Mails::default());
    let audit = async |_: Saga, _: Notice| Ok::<_, HandlerError>(());
    let bank = post.service("bank").state(Arc::clone(&mails)).decide(open).decide(book);
    let _bank = bank.task(mail).saga_fn(audit).start().await?;
    let send = async |id, name: &str, cents, key: &str| {
        let options = CallOptions::default().with_idempotency_key(key);
        post.send_with(id, &Open(name.into(), cents), options)
            .await
            .map_err(|error| error.code().to_owned())
    };
    for (key, cents) in [("with an event", 5), ("with an event", 5), ("without", 0), ("without", 0)]
    {
        assert_eq!(send("1", "Ann", cents, key).await, Ok(()));
    }
    assert_eq!(send("2", "Ben", -5, "rejected").await, Err("NO_MONEY".into()));
    assert_eq!(send("2", "Ann", 5, "taken").await, Err("NAME_TAKEN".into()));
    post.saga("4").start(&Notice("another input".into(), 0)).await?;
    assert_eq!(send("4", "Dan", 5, "used ID").await, Err("ID_IN_USE".into()));
    sleep(60 * SECOND).await;

    let accounts = post.entities::<Account>()?;
    assert_eq!((accounts.load("fees").await?.0, accounts.load("2").await?.version()), (2, 0));
    post.saga::<Notice>("1").result().await?;
    assert!(post.saga::<Notice>("2").status().await.is_err());
    let time = accounts.history("1", 0, 1).await?[0].recorded.time.timestamp_micros();
    assert!(matches!(&mails.lock().unwrap()[..], [first, _] if *first == Notice("1".into(), time)));

    let options = SubmitOptions::default().stored().with_id("once");
    let submit = |account: &mut Entity<Account>| {
        account.on_commit().submit_with(Notice(String::new(), 0), options.clone());
        Ok::<_, HandlerError>(())
    };
    let twice = accounts.update("1", |account| submit(account).and_then(|()| submit(account)));
    assert_eq!(twice.await.unwrap_err().code(), "ID_IN_USE");
    assert!(accounts.update("1", submit).await.is_ok());
    assert_eq!(accounts.update("1", submit).await.unwrap_err().code(), "ID_IN_USE");

    let mut account = accounts.load("3").await?;
    open(&mut account, &Open("Cat".into(), 1)).map_err(HandlerError::into_std)?;
    assert!(accounts.changes(&account).unwrap_err().to_string().contains("save_on_commit"));
    post.commit(accounts.save_on_commit(&account).await?).await?;
    assert_eq!(accounts.holder(&NAME, "Cat").await?.as_deref(), Some("3"));
    Ok(())
}

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use futures_util::{FutureExt, future::try_join_all};
use postrider::{ErrorClass, ErrorKind, EventBus, Repository, RpcError, error::codes};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::*;

fn with_id(id: &str) -> CallOptions {
    CallOptions::default().with_idempotency_key(id.to_owned())
}

#[tokio::test(start_paused = true)]
async fn conflicts_with_other_writers_are_repeated_beyond_five_seconds() {
    let post = connect();
    let accounts = post.entities::<Account>().unwrap();
    let runs = AtomicU32::new(0);
    let overtaken = move |account: &mut Entity<Account>, command: &Book| {
        if runs.fetch_add(1, SeqCst) < 200 {
            let mut other = accounts.load("7").now_or_never().unwrap()?;
            other.record(Booked(1));
            accounts.save(&mut other).now_or_never().unwrap()?;
        }
        book(account, command)
    };
    let _service = post.service("bank").decide(overtaken).start().await.unwrap();
    let start = Env::system().now();
    assert_eq!(post.send("7", &Book(1_000)).await.unwrap(), 1_200);
    assert!(start.elapsed() > 5 * SECOND);
}

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_commands_for_one_entity_run_once_each() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let folder = tempfile::tempdir().unwrap();
    let post =
        Postrider::open(&format!("sqlite:{}/bank.db", folder.path().display())).await.unwrap();
    let counted = |account: &mut Entity<Account>, command: &Book| {
        RUNS.fetch_add(1, SeqCst);
        book(account, command)
    };
    let service = post.service("bank").decide(counted).start().await.unwrap();
    let mut replies = try_join_all((0..30).map(|_| post.send("7", &Book(1)))).await.unwrap();
    replies.sort_unstable();
    assert_eq!((replies, RUNS.load(SeqCst)), ((1..=30).collect(), 30));
    service.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_id_counts_once_and_only_for_its_entity() {
    let post = connect();
    let _service = post.service("bank").decide(book).start().await.unwrap();
    let repeats = (0..3).map(|_| post.send_with("7", &Book(5), with_id("a")));
    assert_eq!(try_join_all(repeats).await.unwrap(), [5, 5, 5]);
    let error = post.send_with("8", &Book(5), with_id("a")).await.unwrap_err();
    assert!(
        error.code() == codes::KEY_REUSED && error.to_string().contains("another entity"),
        "{error}"
    );
    assert_eq!(post.send("", &Book(5)).await.unwrap_err().class(), ErrorClass::Invalid);
}

#[tokio::test(start_paused = true)]
async fn an_old_release_leaves_an_entity_with_a_new_event_to_the_new_one() {
    let post = connect();
    let _old = post.service("bank").decide(book).start().await.unwrap();
    post.send("7", &Book(5)).await.unwrap();
    next::double(&post, "7").await;
    let error = post.send_with("7", &Book(1), with_id("a")).await.unwrap_err();
    let is_clear = matches!(&error, RpcError::Failed { code, message, .. } if code == codes::UNREADABLE_ENTITY && message.contains("account.doubled"));
    assert!(is_clear, "{error}");

    let _new = post.service("bank").decide(next::book).start().await.unwrap();
    assert_eq!(post.send_with("7", &Book(1), with_id("a")).await.unwrap(), 11);
    for expected in 12..20 {
        assert_eq!(post.send("7", &Book(1)).await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_history_says_who_and_why() {
    let post = connect();
    let _service = post.service("bank").decide(book).start().await.unwrap();
    let ann = post.with_metadata(&json!({ "user": "ann" })).unwrap();
    ann.send_with("7", &Book(1), with_id("a")).await.unwrap();
    let kept = ann.send_kept("7", &Book(2)).await.unwrap();
    sleep(SECOND).await;
    save(&ann, "7", 3).await;
    save(&post, "7", 4).await;

    let history = post.entities::<Account>().unwrap().history("7", 0, 10).await.unwrap();
    let origins = history.iter().map(|entry| {
        let origin = entry.origin.as_ref()?;
        assert_eq!(origin.correlation_id.is_some(), origin.causation_id.is_some());
        Some((
            origin.metadata["user"].as_str()?,
            origin.message_type.as_deref(),
            origin.causation_id.as_deref(),
        ))
    });
    let expected = [
        Some(("ann", Some("book"), Some("a"))),
        Some(("ann", Some("book"), Some(kept.as_str()))),
        Some(("ann", None, None)),
        None,
    ];
    assert_eq!(origins.collect::<Vec<_>>(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_service_with_entities_needs_a_store() {
    let post = Postrider::new(connect().transport());
    for service in [post.service("bank").decide(book), post.service("bank").rows::<Balance>()] {
        assert_eq!(service.start().await.unwrap_err().kind(), ErrorKind::Unsupported);
    }
}

#[tokio::test(start_paused = true)]
async fn inline_views_are_computed_again() {
    let post = connect();
    save(&post, "7", 5).await;
    save(&post, "8", 6).await;
    next::double(&post, "8").await;
    save(&post, "9", 7).await;
    let view = View::new("inline", post.store().unwrap());
    let accounts =
        post.entities::<Account>().unwrap().with_view(&view, |_, account| Some(account.0));
    assert_eq!(accounts.rebuild_views().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(view.page(1, 10).await.unwrap().items, [5, 7]);
    accounts.erase("8", Changes::new()).await.unwrap();
    assert_eq!(accounts.rebuild_views().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_busy_entity_does_not_delay_others() {
    let post = connect();
    // Each command for this entity spends 3 seconds on conflicts.
    let accounts = post.entities::<Account>().unwrap();
    let runs = AtomicU32::new(0);
    let slow = move |account: &mut Entity<Account>, command: &Book| {
        if account.id() == "busy" && runs.fetch_add(1, SeqCst) % 60 < 59 {
            let mut other = accounts.load("busy").now_or_never().unwrap()?;
            other.record(Booked(0));
            accounts.save(&mut other).now_or_never().unwrap()?;
        }
        book(account, command)
    };
    let _service = post.service("bank").decide(slow).start().await.unwrap();
    let other = async {
        sleep(SECOND).await;
        timeout(SECOND / 10, post.send("idle", &Book(1))).await
    };
    tokio::select! {
        _ = try_join_all((0..500).map(|_| post.send("busy", &Book(1)))) => panic!("the entity is not busy"),
        sent = other => assert_eq!(sent.unwrap().unwrap(), 1),
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_commits_an_entity_itself_is_repeated_beyond_five_seconds() {
    async fn overtaken(post: Postrider, command: Book) -> Result<i64, HandlerError> {
        let accounts = post.entities::<Account>()?;
        let mut account = accounts.load("7").await?;
        if account.0 < 200 {
            save(&post, "7", 1).await;
        }
        let reply = book(&mut account, &command)?;
        post.commit_reply(accounts.changes(&account)?, reply).await
    }

    let post = connect();
    let _service = post.service("bank").kept_command(overtaken).start().await.unwrap();
    assert_eq!(post.send("7", &Book(1_000)).await.unwrap(), 1_200);
}

#[tokio::test(start_paused = true)]
async fn events_are_published_on_a_broker_without_their_exchanges() {
    #[derive(Default)]
    struct Published;

    impl Aggregate for Published {
        const TYPE: &'static str = "account";
        type Event = Booked;

        fn apply(&mut self, _: &Booked) {}

        fn configure_repository(accounts: Repository<Self>, bus: &EventBus) -> Repository<Self> {
            accounts.publish_to(bus).publish_json_to(bus)
        }
    }

    let post = connect();
    let record = |account: &mut Entity<Published>, command: &Book| {
        account.record(Booked(command.0));
        anyhow::Ok(0)
    };
    post.entities::<Published>()
        .unwrap()
        .update("7", |account| record(account, &Book(1)))
        .await
        .unwrap();
    let store = post.store().unwrap();
    assert_eq!(store.messages(0, 10).await.unwrap().len(), 2);
    let _service = post.service("bank").decide(record).start().await.unwrap();
    post.send("7", &Book(2)).await.unwrap();
    sleep(30 * SECOND).await;
    assert_eq!(
        (store.messages(0, 10).await.unwrap().len(), count(&post, "unpublished_message").await),
        (0, 0)
    );
}

//! Joins transactions of diesel-async. The rules that all drivers share are in `transactions.rs`.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use diesel::sql_query;
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use postrider::{ErrorKind, PublishError, prelude::*, sealed::Keys};
use serde::{Deserialize, Serialize};

use crate::servers::with_database;

#[derive(Serialize, Deserialize, Task, Saga)]
#[task("order", stored)]
#[saga("order")]
struct Order(i32);

static RUNS: AtomicU32 = AtomicU32::new(0);

/// Its first run meets another transaction.
async fn write(post: Postrider, State(url): State<String>, (): ()) -> Result<(), HandlerError> {
    let mut connection = AsyncPgConnection::establish(&url).await?;
    let mut transaction = connection.build_transaction().repeatable_read();
    let writing = transaction.run(async |tx| {
        tx.batch_execute("select * from orders").await?;
        if RUNS.fetch_add(1, SeqCst) == 0 {
            AsyncPgConnection::establish(&url)
                .await?
                .batch_execute("update orders set id = 3")
                .await?;
        }
        tx.batch_execute("update orders set id = id + 1").await?;
        post.in_transaction(tx).commit_reply(()).await?;
        // A pool can leave a dropped transaction open.
        let limit = "select where current_setting('idle_in_transaction_session_timeout') = '15s'";
        assert_eq!(sql_query(limit).execute(tx).await?, 1);
        Ok(())
    });
    writing.await
}

fn kind(error: &PublishError) -> Option<ErrorKind> {
    if let PublishError::Transport(error) = error { Some(error.kind()) } else { None }
}

async fn joins(url: String, other: String) {
    let keys = Keys::from_text(&Keys::new_line().unwrap()).unwrap();
    let post = Postrider::open(&url).await.unwrap().with_keys(keys);
    let mut connection = AsyncPgConnection::establish(&url).await.unwrap();
    connection.batch_execute("create table orders (id int)").await.unwrap();
    let chosen = |id: i32| SubmitOptions::default().with_id(id.to_string());
    let mut sealed = Vec::new();
    for number in [1, 2] {
        let ended = connection.transaction(async |tx| {
            sql_query(format!("insert into orders values ({number})")).execute(tx).await?;
            post.in_transaction(tx).submit_with(&Order(number), chosen(number)).await?;
            sealed.push(post.in_transaction(tx).subject(number).seal(&number).await?);
            anyhow::ensure!(number == 2, "rolled back");
            Ok(())
        });
        assert_eq!(ended.await.is_ok(), number == 2);
    }
    assert!(post.unseal(&sealed[0]).await.is_err());
    assert_eq!(post.unseal(&sealed[1]).await.unwrap(), Some(2));

    let outside = post.in_transaction(&mut connection).submit(&Order(3)).await.unwrap_err();
    assert_eq!(kind(&outside), Some(ErrorKind::Invalid), "{outside}");
    for (database, expected) in [(&url, ErrorKind::Conflict), (&other, ErrorKind::Mismatch)] {
        let mut connection = AsyncPgConnection::establish(database).await.unwrap();
        connection.begin_test_transaction().await.unwrap();
        let error = post.in_transaction(&mut connection).submit_with(&Order(3), chosen(2)).await;
        assert_eq!(kind(&error.unwrap_err()), Some(expected));
    }

    let start = async |Order(id): Order, post: Postrider| {
        post.saga(id.to_string()).start(&Order(id)).await.map(drop)
    };
    let in_step = async |saga: Saga, _: Order| saga.step("write", write, ()).retries(0).await;
    let shop = post.service("shop").state(url).task(start).saga_fn(in_step);
    assert_eq!(shop.run_until_idle().await.unwrap().check().unwrap(), 1);
    let rows = sql_query("select * from orders where id = 4").execute(&mut connection).await;
    assert_eq!((rows.unwrap(), RUNS.load(SeqCst)), (1, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn messages_are_sent_only_after_the_commit() {
    with_database(async |own| with_database(async |other| joins(own, other).await).await).await;
}

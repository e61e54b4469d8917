//! Needs the server of `scripts/brokers up --postgres`.

use std::{net::TcpListener, sync::Arc};

use actix_web::web;
use diesel::{Connection, RunQueryDsl, sql_query, sql_types::Jsonb};
use postrider::{
    postgres::{PostgresStore, to_json},
    prelude::*,
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Notify,
    time::sleep,
};

#[derive(Serialize, Deserialize, Task)]
#[task("mail", stored)]
struct Mail(u32);

fn server() -> String {
    std::env::var("POSTRIDER_POSTGRES_URL").expect("the URL of PostgreSQL")
}

/// Returns the URL of an empty store.
async fn in_schema(schema: &str) -> String {
    let pool = sqlx::PgPool::connect(&server()).await.unwrap();
    let drop = format!("drop schema if exists {schema}, {schema}_broker cascade");
    sqlx::raw_sql(&drop).execute(&pool).await.unwrap();
    format!("{}{}schema={schema}", server(), if server().contains('?') { '&' } else { '?' })
}

#[tokio::test]
async fn changes_join_transactions_of_sqlx_08_and_of_synchronous_diesel() -> anyhow::Result<()> {
    let post = Postrider::open(&in_schema("drivers").await).await?;
    let store = PostgresStore::of(post.store()?)?;
    let pool = sqlx::PgPool::connect(&server()).await?;
    let mut connection = diesel::PgConnection::establish(&server())?;
    for commits in [false, true] {
        let created = to_json(&post.submit_on_commit(&Mail(1), SubmitOptions::default()).await?.1)?;
        let mut tx = pool.begin().await?;
        sqlx::query(store.commit_statement()).bind(created).execute(&mut *tx).await?;
        if commits {
            tx.commit().await?
        } else {
            tx.rollback().await?
        }

        let created = to_json(&post.submit_on_commit(&Mail(2), SubmitOptions::default()).await?.1)?;
        let ended = connection.transaction(|tx| {
            sql_query(store.commit_statement()).bind::<Jsonb, _>(created).execute(tx)?;
            if commits { Ok(()) } else { Err(diesel::result::Error::RollbackTransaction) }
        });
        assert_eq!(ended.is_ok(), commits);
        assert_eq!(post.store()?.messages(0, 10).await?.len(), 2 * usize::from(commits));
    }
    Ok(())
}

#[tokio::test]
async fn other_drivers_open_the_file_of_an_sqlite_store() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("shop.db").display().to_string();
    let post = Postrider::open(&format!("sqlite:{file}")).await?;
    let pool = sqlx::SqlitePool::connect(&format!("sqlite:{file}")).await?;
    sqlx::query("create table orders (id integer)").execute(&pool).await?;
    let mut connection = diesel::SqliteConnection::establish(&file)?;
    assert_eq!(sql_query("insert into orders values (1)").execute(&mut connection)?, 1);
    post.submit(&Mail(1)).await?;
    Ok(())
}

/// The route is the first to use the client, on a runtime of actix-web. A handler uses it after that runtime has ended.
async fn stops_cleanly(url: &str) -> anyhow::Result<()> {
    async fn order(post: web::Data<Postrider>) -> actix_web::Result<String> {
        let id = post.submit(&Mail(1)).await.map_err(actix_web::error::ErrorInternalServerError)?;
        sleep(Duration::from_secs(1)).await;
        Ok(id.to_string())
    }
    let (post, started) = (Postrider::open(url).await?, Arc::new(Notify::new()));
    let has_started = started.clone();
    let mail = move |post: Postrider, Mail(_): Mail| {
        has_started.notify_one();
        async move {
            sleep(Duration::from_secs(4)).await;
            post.submit(&Mail(2)).await.map(drop)
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let routes = |config: &mut web::ServiceConfig| _ = config.route("/", web::get().to(order));
    let shop = post.service("shop").task(mail);
    let shop = recipes::actix::with_http(shop, post.clone(), listener, routes).start().await?;
    let (mut client, mut response) = (TcpStream::connect(address).await?, String::new());
    client.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    started.notified().await;
    let (report, read) = tokio::join!(shop.stop(), client.read_to_string(&mut response));
    assert!(
        report.is_clean() && read.is_ok() && response.contains(" 200 OK"),
        "{report:?} {response}"
    );
    let id = TaskId::<Mail>::from(response.lines().last().unwrap());
    assert_eq!(post.status(&id).await?.status, postrider::StoredStatus::Done);
    assert_eq!(post.transport().queue_info("mail").await?.unwrap().ready, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn actix_web_stops_cleanly_on_postgres() -> anyhow::Result<()> {
    stops_cleanly(&in_schema("actix").await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn actix_web_stops_cleanly_on_sqlite() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    stops_cleanly(&format!("sqlite:{}", folder.path().join("shop.db").display())).await
}

//! Needs the server of `scripts/brokers up --postgres`.

use postrider::{
    postgres::{PostgresStore, to_json},
    prelude::*,
};
use sea_orm::{ConnectionTrait, Database, DbBackend, Statement, TransactionTrait};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Event)]
#[event("order.created")]
struct OrderCreated;

#[tokio::test]
async fn changes_join_transactions_of_sea_orm() -> anyhow::Result<()> {
    let url = std::env::var("POSTRIDER_POSTGRES_URL")?;
    let database = Database::connect(&url).await?;
    database.execute_unprepared("drop schema if exists sea_orm cascade").await?;
    let separator = if url.contains('?') { '&' } else { '?' };
    let post = Postrider::open(&format!("{url}{separator}schema=sea_orm")).await?;
    let store = PostgresStore::of(post.store()?)?;
    for commits in [false, true] {
        let created = to_json(&post.publish_on_commit(&OrderCreated).await?)?;
        let tx = database.begin().await?;
        tx.execute_raw(Statement::from_sql_and_values(
            DbBackend::Postgres,
            store.commit_statement(),
            [created.into()],
        ))
        .await?;
        if commits {
            tx.commit().await?
        } else {
            tx.rollback().await?
        }
        assert_eq!(post.store()?.messages(0, 10).await?.len(), usize::from(commits));
    }
    Ok(())
}

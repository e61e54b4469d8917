//! Today's code continues the work in the fixtures.

use postrider_compat_stores::resume;

use crate::postgres::Postgres;
use crate::{database::Database, sqlite::Sqlite};

async fn resumes_released_data<D: Database>() {
    let database = D::released().await;
    assert_eq!(database.missing_migrations().await, D::MIGRATIONS.len() - 1);
    resume(&database.url()).await;
    assert_eq!(database.missing_migrations().await, 0);
    database.delete().await;
}

async fn ignores_unknown_additions<D: Database>() {
    let database = D::released().await;
    drop(postrider::store(&database.url()).await.unwrap());
    database.apply_unknown_addition().await;
    assert_eq!(database.missing_migrations().await, 0);
    resume(&database.url()).await;
    database.delete().await;
}

#[tokio::test]
async fn resumes_released_data_in_sqlite() {
    resumes_released_data::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_data_in_postgres() {
    resumes_released_data::<Postgres>().await;
}

#[tokio::test]
async fn ignores_unknown_additions_in_sqlite() {
    ignores_unknown_additions::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn ignores_unknown_additions_in_postgres() {
    ignores_unknown_additions::<Postgres>().await;
}

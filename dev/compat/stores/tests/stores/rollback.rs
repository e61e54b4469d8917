//! The last release continues the work that today's code has stored.

use crate::{database::Database, postgres::Postgres, releases::run, sqlite::Sqlite};

async fn release_resumes_todays_data<D: Database>() {
    let database = D::create().await;
    postrider_compat_stores::write(&database.url()).await;
    database.apply_unknown_addition().await;
    run("stores", ["resume", &database.url()]).await;
    database.delete().await;
}

async fn release_resumes<D: Database>(program: &str, write: impl AsyncFnOnce(&str)) {
    let database = D::create().await;
    write(&database.url()).await;
    database.age().await;
    database.apply_unknown_addition().await;
    run(program, ["resume", &database.url()]).await;
    database.delete().await;
}

async fn release_resumes_todays_jobs<D: Database>() {
    release_resumes::<D>("jobs", postrider_compat_jobs::store::write).await;
    release_resumes::<D>("client", postrider_compat_client::store::write).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_data_in_sqlite() {
    release_resumes_todays_data::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_data_in_postgres() {
    release_resumes_todays_data::<Postgres>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_jobs_in_sqlite() {
    release_resumes_todays_jobs::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_jobs_in_postgres() {
    release_resumes_todays_jobs::<Postgres>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_workflows_in_sqlite() {
    release_resumes::<Sqlite>("workflows", postrider_compat_workflows::store::write).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_workflows_in_postgres() {
    release_resumes::<Postgres>("workflows", postrider_compat_workflows::store::write).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_repairs_in_sqlite() {
    release_resumes::<Sqlite>("repairs", postrider_compat_repairs::write).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_resumes_todays_repairs_in_postgres() {
    release_resumes::<Postgres>("repairs", postrider_compat_repairs::write).await;
}

//! The released code continues the work that today's code has stored.

use crate::{
    database::Database,
    postgres::Postgres,
    releases::{WITH_JOBS, WITH_STORES, run},
    sqlite::Sqlite,
};

async fn release_resumes_todays_data<D: Database>() {
    for version in WITH_STORES {
        let database = D::create().await;
        postrider_compat_stores::write(&database.url()).await;
        database.apply_unknown_addition().await;
        run(version, "stores", ["resume", &database.url()]).await;
        database.delete().await;
    }
}

async fn release_resumes_todays_jobs<D: Database>() {
    for version in WITH_JOBS {
        let database = D::create().await;
        postrider_compat_jobs::store::write(&database.url()).await;
        database.age().await;
        database.apply_unknown_addition().await;
        run(version, "jobs", ["resume", &database.url()]).await;
        database.delete().await;
    }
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

//! Today's code continues the work in the fixtures.

use postrider_compat_stores::resume;

use crate::{
    database::Database,
    postgres::Postgres,
    releases::{LAST, WITH_CLIENT, WITH_JOBS, WITH_STORES, WITH_WORKFLOWS},
    sqlite::Sqlite,
};

async fn resumes_released_data<D: Database>() {
    for &version in WITH_STORES {
        let database = D::released(version, "stores").await;
        let applied = D::MIGRATIONS.len() - database.missing_migrations().await;
        match version {
            "0.1.1" => assert_eq!(applied, 1),
            LAST => {
                assert_eq!(
                    applied,
                    D::RELEASED_MIGRATIONS,
                    "each released script needs a checksum"
                );
            }
            _ => {}
        }
        resume(&database.url()).await;
        assert_eq!(database.missing_migrations().await, 0);
        database.delete().await;
    }
}

async fn resumes_released_jobs<D: Database>() {
    for version in WITH_JOBS {
        let database = D::released(version, "jobs").await;
        postrider_compat_jobs::store::resume(&database.url()).await;
        database.delete().await;
    }
    for version in WITH_CLIENT {
        let database = D::released(version, "client").await;
        postrider_compat_client::store::resume(&database.url()).await;
        database.delete().await;
    }
}

async fn resumes_released_workflows<D: Database>() {
    for version in WITH_WORKFLOWS {
        let database = D::released(version, "workflows").await;
        postrider_compat_workflows::store::resume(&database.url()).await;
        database.delete().await;
    }
}

async fn ignores_unknown_additions<D: Database>() {
    let database = D::released(WITH_STORES[0], "stores").await;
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
async fn resumes_released_jobs_in_sqlite() {
    resumes_released_jobs::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_jobs_in_postgres() {
    resumes_released_jobs::<Postgres>().await;
}

#[tokio::test]
async fn resumes_released_workflows_in_sqlite() {
    resumes_released_workflows::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_workflows_in_postgres() {
    resumes_released_workflows::<Postgres>().await;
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

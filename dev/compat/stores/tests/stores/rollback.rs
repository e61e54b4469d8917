//! The released code continues the work that today's code has stored.

use std::env;

use postrider_compat_stores::write;
use tokio::process::Command;

use crate::{database::Database, postgres::Postgres, sqlite::Sqlite};

async fn release_resumes_todays_data<D: Database>() {
    let program = env::var("POSTRIDER_OLD_STORES").expect(
        "POSTRIDER_OLD_STORES is not set; set it to the output of scripts/old-program stores",
    );
    let database = D::create().await;
    write(&database.url()).await;
    database.apply_unknown_addition().await;
    let output = Command::new(program).args(["resume", &database.url()]).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    database.delete().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program stores")]
async fn release_resumes_todays_data_in_sqlite() {
    release_resumes_todays_data::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program stores")]
async fn release_resumes_todays_data_in_postgres() {
    release_resumes_todays_data::<Postgres>().await;
}

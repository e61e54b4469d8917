//! Today's code and the released code continue each other's work in the tables of the SQLite broker.

use postrider::transport_sqlite::{self, MIGRATIONS};
use postrider_compat_workflows::file::{resume, resume_years_later, write};

use crate::{
    database::Database,
    migrations,
    releases::{LAST, WITH_WORKFLOWS, run},
    sqlite::Sqlite,
};

async fn missing_migrations(database: &Sqlite) -> usize {
    transport_sqlite::Sqlite::missing_migrations(&database.url()).await.unwrap()
}

#[tokio::test]
async fn delivers_released_messages() {
    for &version in WITH_WORKFLOWS {
        let database = Sqlite::load(version, "broker").await;
        if version == LAST {
            let applied = MIGRATIONS.len() - missing_migrations(&database).await;
            assert_eq!(
                applied,
                migrations::SQLITE_BROKER.len(),
                "each released script needs a checksum"
            );
        }
        resume(&database.url()).await;
        assert_eq!(missing_migrations(&database).await, 0);
        resume_years_later(&Sqlite::load(version, "broker").await.url()).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn release_delivers_todays_messages() {
    let unknown_addition = format!(
        "create table postrider_broker_added (id integer primary key);
        alter table postrider_broker_queues add column added text;
        alter table postrider_broker_messages add column added text;
        insert into postrider_broker_migrations (version) values (-{});",
        MIGRATIONS.len() + 1
    );
    let database = Sqlite::create().await;
    write(&database.url()).await;
    database.execute(&unknown_addition).await;
    run("workflows", ["resume-file", &database.url()]).await;
}

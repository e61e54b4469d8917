//! Today's code continues the work that the releases have left in the tables of the SQLite broker.

use postrider::transport_sqlite::{self, MIGRATIONS};
use postrider_compat_workflows::file::{resume, resume_years_later};

use crate::{
    database::Database,
    migrations,
    releases::{LAST, WITH_WORKFLOWS},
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

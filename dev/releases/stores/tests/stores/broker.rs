//! Today's code continues the work that the releases have left in the tables of the PostgreSQL broker.

use std::sync::Arc;

use postrider::transport_postgres::{self, MIGRATIONS, Options};
use postrider_compat_jobs::broker::resume;

use crate::{
    clock::When,
    database::Database,
    migrations,
    postgres::Postgres,
    releases::{LAST, WITH_JOBS},
};

/// Makes the delayed messages due, by ten years in microseconds.
const END_DELAYS: &str = "update postrider_broker.messages set rank = rank - 3650 * 86400 * 1000000::bigint where holder = -1";

async fn missing_migrations(database: &Postgres) -> usize {
    transport_postgres::Postgres::missing_migrations(&database.url()).await.unwrap()
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn delivers_released_messages() {
    for (version, when) in WITH_JOBS.iter().flat_map(|it| When::BOTH.map(|when| (*it, when))) {
        let database = Postgres::load(version, "broker").await;
        if version == LAST {
            let applied = MIGRATIONS.len() - missing_migrations(&database).await;
            assert_eq!(applied, migrations::BROKER.len(), "each released script needs a checksum");
        }
        if let When::Written = when {
            database.execute(END_DELAYS).await;
        }
        // The tables of the broker have no time of creation. They were written right after this store.
        let clock = when.clock(&Postgres::dump(version, "jobs"));
        database.set_clock(&clock).await;
        let options = Options::default().with_env(clock);
        let transport = transport_postgres::Postgres::connect_with(&database.url(), options).await;
        resume(Arc::new(transport.unwrap())).await;
        assert_eq!(missing_migrations(&database).await, 0);
        database.delete().await;
    }
}

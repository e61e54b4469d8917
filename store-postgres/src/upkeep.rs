//! The background work of a store: keeps its idle connections open, and names what prevents the vacuum.

use std::{sync::Weak, time::Duration};

use postrider_postgres::{PING_INTERVAL, VacuumWatch};
use tokio::time::sleep;

use crate::database::Database;

const CHECK: Duration = Duration::from_secs(15);

/// Autovacuum comes once a minute at most, so a shorter transaction hardly delays it.
const LONG: Duration = Duration::from_secs(60);

/// Returns after the store has been dropped.
pub(crate) async fn run(database: Weak<Database>) {
    let ping = async {
        loop {
            sleep(PING_INTERVAL).await;
            let Some(database) = database.upgrade() else { return };
            database.ping_idle();
        }
    };
    let watch_vacuum = async {
        let mut watch = VacuumWatch::new("the store", LONG);
        loop {
            sleep(CHECK).await;
            let Some(database) = database.upgrade() else { return };
            database.check_vacuum(&mut watch).await;
        }
    };
    tokio::select! {
        () = ping => {}
        () = watch_vacuum => {}

    }
}

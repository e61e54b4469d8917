//! Generated programs on PostgreSQL and on the in-memory broker. `docs/differences.md` lists expected differences.

use std::{sync::Arc, time::Duration};

use postrider_core::{Result, Transport};
use postrider_testkit::{differential, postgres};
use postrider_transport_postgres::{Options, Postgres};

async fn connect(url: String) -> Result<Arc<dyn Transport>> {
    let options = Options::default().with_max_reconnect_pause(Duration::from_secs(1));
    Ok(Arc::new(Postgres::connect_with(&url, options).await?))
}

#[test]
fn postgres_matches_the_in_memory_broker() {
    differential::run_on(&*postgres::harness(|url, _| Box::pin(connect(url))), 400);
}

//! A worker that inserts a row for each task of a full queue.

use std::time::Duration;

use postrider::{WorkQueue, core::Env};
use postrider_benches::{
    postgres::connect,
    rounds::{Comparison, Metric, Target},
};

use crate::{
    Result,
    place::Place,
    worker::{BATCH_SIZE, Job, Process, Role},
};

pub(crate) async fn compare(count: u64, rounds: u32) -> Result<Comparison> {
    let title = format!("{count} rows, in batches of {BATCH_SIZE} and singly");
    let mut comparison =
        Comparison::new(title, vec![Metric::new("per second", 0)], ["batches", "singly"])
            .with_targets([Target::at_least("singly", "per second", 5.0)]);
    for _ in 0..rounds {
        for (candidate, role) in [Role::InsertBatches, Role::InsertSingly].into_iter().enumerate() {
            comparison.record(
                candidate,
                vec![Place::with(async |place| insert(place, role, count).await).await?],
            );
        }
    }
    Ok(comparison)
}

/// Returns rows per second.
async fn insert(place: &Place, role: Role, count: u64) -> Result<f64> {
    let (transport, database) =
        (postrider::connect(&place.broker).await?, connect(&place.database).await?);
    database
        .batch_execute("create table rows (number bigint primary key, text text not null)")
        .await?;
    let jobs: Vec<_> = (0..count).map(Job::new).collect();
    WorkQueue::new(&transport).await?.submit_all(&jobs).await?;
    transport.close(Duration::from_secs(10)).await?;
    let mut worker = Process::spawn(place, role).await?;
    worker.acknowledged(0).await?;

    let began = Env::system().now();
    worker.acknowledged(count).await?;
    let elapsed = began.elapsed();

    let rows: i64 = database.query_one("select count(*) from rows", &[]).await?.get(0);
    if rows.cast_unsigned() != count {
        return Err(format!("{rows} of {count} rows were inserted").into());
    }
    Ok(count as f64 / elapsed.as_secs_f64())
}

//! pgmq has no worker, so this is the shortest loop that makes one.

use std::time::Duration;

use pgmq::PGMQueueExt;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    Result,
    race::{Job, POLL, Race},
};

pub const QUEUE: &str = "jobs";
pub const UNFINISHED: &str = "select from pgmq.q_jobs limit 1";

/// One loop waits for the server while the other handles its tasks.
pub const LOOPS: usize = 2;
const INVISIBLE_SECONDS: i32 = 600;

pub async fn create(race: &Race) -> Result<PGMQueueExt> {
    let queue = PGMQueueExt::new_with_pool(race.submitting.clone()).await;
    queue.install_sql_from_embedded().await?;
    queue.create(QUEUE).await?;
    Ok(queue)
}

pub async fn run(race: &Race, batch: u16) -> Result<Duration> {
    let queue = create(race).await?;
    let mut workers = JoinSet::new();
    for _ in 0..LOOPS {
        workers.spawn(work(PGMQueueExt::new_with_pool(race.working.clone()).await, batch));
    }
    let submit = async |jobs: Vec<Job>| Ok(queue.send_batch(QUEUE, &jobs).await.map(drop)?);
    tokio::select! {
        elapsed = race.time(submit, UNFINISHED) => elapsed,
        Some(ended) = workers.join_next() => ended?,
    }
}

async fn work(queue: PGMQueueExt, batch: u16) -> Result<Duration> {
    loop {
        let messages = queue.read_batch::<Job, ()>(QUEUE, INVISIBLE_SECONDS, batch.into()).await?;
        if messages.is_empty() {
            sleep(POLL).await;
            continue;
        }
        let mut ids = Vec::new();
        for message in messages {
            message.message.handle();
            ids.push(message.msg_id);
        }
        queue.delete_batch(QUEUE, &ids).await?;
    }
}

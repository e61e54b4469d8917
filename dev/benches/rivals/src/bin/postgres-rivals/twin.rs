//! Tasks on pgmq, with the [guarantees of Postrider](rivals).

use std::{sync::Arc, time::Duration};

use pgmq::PGMQueueExt;
use rivals::{Properties, TYPE, Verdict, Worker};
use serde_json::value::RawValue;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use crate::{
    Result,
    on_pgmq::{LOOPS, QUEUE, UNFINISHED, create},
    race::{Job, POLL, Race},
};

const LEASE_SECONDS: u16 = 30;

/// As in Postrider, acknowledgements wait for their batch.
const GATHER_TIME: Duration = Duration::from_millis(10);

type Settlement = (i64, Verdict);

pub async fn run(race: &Race, batch: u16) -> Result<Duration> {
    let queue = create(race).await?;
    let working = PGMQueueExt::new_with_pool(race.working.clone()).await;
    let (settled, settlements) = mpsc::unbounded_channel();
    let worker = Worker::new();
    let mut loops = JoinSet::new();
    for _ in 0..LOOPS {
        loops.spawn(work(working.clone(), Arc::clone(&worker), settled.clone(), batch));
    }
    loops.spawn(settle(working.clone(), settlements));
    loops.spawn(renew(working, worker));
    let submit = async |jobs: Vec<Job>| {
        let headers: Vec<_> = jobs.iter().map(|_| Properties::of_new_task()).collect();
        queue.send_batch_with_delay_with_headers(QUEUE, &jobs, Some(&headers), 0).await?;
        Ok(())
    };
    tokio::select! {
        elapsed = race.time(submit, UNFINISHED) => elapsed,
        Some(ended) = loops.join_next() => ended?,
    }
}

async fn work(
    queue: PGMQueueExt,
    worker: Arc<Worker<i64, ()>>,
    settled: mpsc::UnboundedSender<Settlement>,
    batch: u16,
) -> Result<Duration> {
    // One task that cannot be decoded must not fail its batch.
    type Raw = Box<RawValue>;
    loop {
        let lease = i32::from(LEASE_SECONDS);
        let messages = queue.read_batch::<Raw, Raw>(QUEUE, lease, batch.into()).await?;
        if messages.is_empty() {
            sleep(POLL).await;
        }
        worker.leases().extend(messages.iter().map(|it| (it.msg_id, ())));
        for message in messages {
            let handle = move || {
                let properties: Properties = serde_json::from_str(message.headers?.get()).ok()?;
                let job: Job = serde_json::from_str(message.message.get()).ok()?;
                (properties.r#type == TYPE).then(|| job.handle())
            };
            let settled = settled.clone();
            let settle = move |id, (), verdict| async move { drop(settled.send((id, verdict))) };
            worker.start(message.msg_id, message.read_ct.into(), handle, settle).await;
        }
    }
}

async fn settle(
    queue: PGMQueueExt,
    mut settlements: mpsc::UnboundedReceiver<Settlement>,
) -> Result<Duration> {
    loop {
        let (mut all, mut done) = (Vec::new(), Vec::new());
        sleep(GATHER_TIME).await;
        settlements.recv_many(&mut all, usize::MAX).await;
        for (id, verdict) in all {
            match verdict {
                Verdict::Done => done.push(id),
                Verdict::Retry(delay) => hide(&queue, id, delay.as_secs().try_into()?).await?,
                Verdict::Dead => drop(queue.archive(QUEUE, id).await?),
            }
        }
        queue.delete_batch(QUEUE, &done).await?;
    }
}

async fn renew(queue: PGMQueueExt, worker: Arc<Worker<i64, ()>>) -> Result<Duration> {
    loop {
        sleep(Duration::from_secs(LEASE_SECONDS.into()) / 3).await;
        let held: Vec<_> = worker.leases().keys().copied().collect();
        for id in held {
            hide(&queue, id, LEASE_SECONDS.into()).await?;
        }
    }
}

async fn hide(queue: &PGMQueueExt, id: i64, seconds: i32) -> Result {
    queue.set_vt::<Box<RawValue>, Box<RawValue>>(QUEUE, id, seconds).await?;
    Ok(())
}

//! Commits changes in groups, because each transaction waits for the disk.

mod columns;
mod commit;
mod queue;
mod transaction;

use std::{iter, sync::Arc};

use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{Changes, Topics};
use postrider_postgres::Failure;
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::sleep_until,
};

use self::{
    commit::{Commit, Group, Track},
    queue::{Ended, MAX_GROUP, MIN_BESIDE, Queue},
};
use crate::{database::Database, wake_ups::Announcer};

/// How many deleted messages cause a vacuum.
const MAX_DELETED: usize = 50_000;

type Reply = oneshot::Sender<Result<(), Failure>>;

/// The handle of a task that ends after the last commit, when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Writer {
    commits: mpsc::Sender<(Commit, Reply)>,
    database: Arc<Database>,
}

impl Writer {
    pub(crate) fn start(database: Arc<Database>, announcer: Arc<Announcer>) -> Self {
        let (commits, received) = mpsc::channel(MAX_GROUP);
        tokio::spawn(run(Arc::clone(&database), received, announcer));
        Self { commits, database }
    }

    pub(crate) async fn commit(&self, changes: Changes) -> Result<()> {
        let (reply, result) = oneshot::channel();
        let stopped = |kind| Error::new(kind, "commit", "the runtime of the store has stopped");
        self.commits
            .send((Commit::new(changes)?, reply))
            .await
            .map_err(|_| stopped(ErrorKind::Closed))?;
        match result.await.map_err(|_| stopped(ErrorKind::Unknown))? {
            Ok(()) => Ok(()),
            Err(failure) => Err(Box::pin(self.database.explain(failure, "commit")).await),
        }
    }
}

/// Everything that has arrived during the last transaction of the main track shares the next one, unless it is enough for
/// one beside it.
async fn run(
    database: Arc<Database>,
    mut commits: mpsc::Receiver<(Commit, Reply)>,
    announcer: Arc<Announcer>,
) {
    let (mut queue, mut transactions) = (Queue::new(), FuturesUnordered::new());
    let (mut arrived, mut deleted) = (Vec::new(), 0);
    let transact = |group: Group| {
        let database = &*database;
        async move { (transaction::run(database, &group).await, group.track) }
    };
    loop {
        let now = Env::system().now();
        arrived.drain(..).for_each(|(commit, reply)| queue.push(commit, reply));
        transactions.extend(queue.start(now).into_iter().map(transact));
        let (retry, has_room) = (queue.next_retry(now), queue.waiting() < MAX_GROUP);
        let wanted = if queue.is_running(&Track::Main) { MIN_BESIDE } else { 1 };
        tokio::select! {
            biased;
            Some((outcomes, track)) = transactions.next() => {
                let ended = queue.finish(&track, outcomes, Env::system().now());
                deleted += ended.iter().map(|ended| ended.commit.changes.published.len()).sum::<usize>();
                ended.iter().filter_map(|it| it.result.as_ref().err()).for_each(|it| database.note(it));
                reply(ended, &database, &announcer);
                gather(&mut commits, &mut arrived).await;
            }
            true = receive(&mut commits, &mut arrived, wanted), if has_room || wanted == 1 => {}
            () = async { sleep_until(retry.unwrap_or(now)).await }, if retry.is_some() => {}
            else => return,
        }
        if deleted >= MAX_DELETED {
            deleted = 0;
            let database = Arc::clone(&database);
            tokio::spawn(async move { database.vacuum_outbox().await });
        }
    }
}

/// Waits until `arrived` has `wanted` commits. Returns false if no more follow. Cancellation safe.
async fn receive<T>(commits: &mut mpsc::Receiver<T>, arrived: &mut Vec<T>, wanted: usize) -> bool {
    while arrived.len() < wanted {
        if commits.recv_many(arrived, MAX_GROUP).await == 0 {
            return !arrived.is_empty();
        }
    }
    gather(commits, arrived).await;
    true
}

/// The other callers of the last group are about to commit again, and would wait for a whole transaction.
async fn gather<T>(commits: &mut mpsc::Receiver<T>, arrived: &mut Vec<T>) {
    if !arrived.is_empty() {
        yield_now().await;
        arrived.extend(iter::from_fn(|| commits.try_recv().ok()).take(MAX_GROUP));
    }
}

/// Returns the results to the callers, which may have stopped waiting.
fn reply(ended: Vec<Ended<Reply>>, database: &Database, announcer: &Announcer) {
    let now = database.clock().unwrap_or_else(|| Env::system().timestamp());
    let committed = ended.iter().filter(|ended| ended.result.is_ok());
    let topics = committed.map(|ended| ended.commit.topics(now));
    announcer.announce(topics.fold(Topics::default(), |all, topics| all | topics));
    for Ended { reply, result, .. } in ended {
        let _ = reply.send(result);
    }
}

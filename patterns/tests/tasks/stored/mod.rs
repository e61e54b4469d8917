//! Tasks whose status and result are stored.

pub(super) mod basics;
pub(super) mod batches;
pub(super) mod cancellation;
pub(super) mod completion;
pub(super) mod crashes;
pub(super) mod dead_letters;
pub(super) mod keys;
pub(super) mod lost;
pub(super) mod slow_commits;
pub(super) mod twins;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use postrider_patterns::{
    DeadLetterFilter, MessageId, RedriveOptions, Running, Store, StoredStatus, SubmitOptions,
    TaskInfo, Tasks, WorkQueue, Worker, store::InMemoryStore,
};

use crate::support::{
    HOUR, Job, Patterns, World, eventually_async, in_time,
    test_store::{Point, test_store},
};

const DAY: Duration = HOUR.saturating_mul(24);

/// A submitter, and a client that has only the store.
struct Setup<'a> {
    world: &'a World,
    transport: Arc<dyn Transport>,
    memory: Arc<InMemoryStore>,
    store: Arc<dyn Store>,
    queue: WorkQueue,
    tasks: Tasks,
}

fn stored() -> SubmitOptions {
    SubmitOptions::default().stored()
}

impl<'a> Setup<'a> {
    async fn new(world: &'a World) -> Self {
        let transport = world.transport().await;
        let memory = Arc::new(InMemoryStore::new(transport.env().clone()));
        let store: Arc<dyn Store> = memory.clone();
        let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
        Self { world, transport, memory, tasks: Tasks::new(&store), store, queue }
    }

    fn worker(&self) -> Worker {
        self.world.worker().store(&self.store)
    }

    async fn start(&self, worker: Worker) -> Running {
        worker.start(&self.transport).await.unwrap()
    }

    /// Starts a worker that doubles the number.
    async fn start_doubling(&self) -> Running {
        self.start(self.worker().on_result(|job: Job, _| async move { Ok(job.number * 2) })).await
    }

    async fn submit(&self, number: u32) -> MessageId {
        self.submit_with(number, stored()).await
    }

    async fn submit_with(&self, number: u32, options: SubmitOptions) -> MessageId {
        self.queue.submit_with(&Job { number }, options).await.unwrap()
    }

    async fn get(&self, id: &MessageId) -> TaskInfo {
        self.tasks.get(id).await.unwrap().unwrap()
    }

    async fn result(&self, id: &MessageId) -> u32 {
        in_time(self.tasks.result(id)).await.unwrap()
    }

    async fn wait_for(&self, id: &MessageId, status: StoredStatus) -> TaskInfo {
        eventually_async(async || self.get(id).await, |task| task.status == status).await
    }

    /// Redrives the only dead letter.
    async fn redrive(&self) {
        let dead_letters = self.world.dead_letters(&self.transport, &self.world.job_queue());
        let report =
            dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
        assert_eq!(report.unwrap().done, 1);
    }

    /// Returns the store with a function that is called around its operations.
    fn hooked(
        &self,
        hook: impl Fn(Point) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
    ) -> Arc<dyn Store> {
        test_store(Arc::clone(&self.memory), hook)
    }

    /// Returns the store of a process that freezes after this number of commits.
    fn freezing_after(&self, commits: usize) -> Arc<dyn Store> {
        let count = AtomicUsize::new(0);
        self.hooked(move |point| {
            let added = usize::from(point == Point::AfterCommit);
            let is_frozen = count.fetch_add(added, Ordering::Relaxed) + added >= commits;
            Box::pin(async move { if is_frozen { pending().await } else { Ok(()) } })
        })
    }

    /// Returns the store, and the numbers of its reads and commits.
    fn counting(&self) -> (Arc<dyn Store>, impl Fn() -> (usize, usize) + use<>) {
        let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        let counted = Arc::clone(&counts);
        let store = self.hooked(move |point| {
            if point != Point::AfterCommit {
                counted[usize::from(point == Point::BeforeCommit)].fetch_add(1, Ordering::Relaxed);
            }
            Box::pin(async { Ok(()) })
        });
        (store, move || {
            (counts[0].swap(0, Ordering::Relaxed), counts[1].swap(0, Ordering::Relaxed))
        })
    }
}

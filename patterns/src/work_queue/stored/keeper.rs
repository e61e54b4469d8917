//! The background work for the stored tasks of one queue. Any number of processes can share it.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use postrider_core::{ConsumerOptions, ErrorKind, Escaped, Result, Transport};
use tokio::{sync::Notify, time::sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{dispatch, erasure, key_end, lost::Search, notices, records::Records, step_task};
use crate::{
    background,
    consumer::{Defaults, Obstacles},
    io::{Need, declare_quietly},
    message::status_queue,
    store::{
        Alarms, Changes, Duty, Item, ItemChange, Lane, Reporter, Tenant,
        kinds::{
            CHANGE, ERASED_LETTERS, TASK, TASK_ANSWER, TASK_DISPATCH, TASK_KEY, TASK_QUEUE,
            TASK_SPARE, TASK_WORKER,
        },
        with_clock_of,
    },
};

const PREFETCH: u16 = 64;

/// The minimum time between two rounds of a duty, and between attempts to consume.
const INTERVAL: Duration = Duration::from_secs(15);

const CLEANUP_LEASE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Only records notices, if the status queue exists.
    Reader,
    /// Also restores the status queue, resumes submissions, ends lost tasks and deletes old items.
    Owner,
    /// An owner on a broker that does not allow the status queue.
    OwnerWithoutNotices,
}

impl Role {
    /// Declares the status queue of `queue`, if the broker allows it.
    pub(super) async fn declare(transport: &Arc<dyn Transport>, queue: &str) -> Result<Self> {
        if !transport.capabilities().topology {
            return Ok(Self::OwnerWithoutNotices);
        }
        let naming = Defaults::of(transport).naming;
        let declaring = async {
            Need::TASK_NOTICES.check(&**transport)?;
            declare_quietly(&**transport, &naming, &notices::topology(&naming, queue)).await
        };
        match declaring.await {
            Ok(()) => Ok(Self::Owner),
            Err(error) if error.is_retryable() || error.kind() == ErrorKind::Closed => Err(error),
            Err(error) => {
                let feature = "status of stored tasks that the broker dead-letters";
                tracing::warn!(feature, queue, error = %Escaped(&error), "feature disabled");
                Ok(Self::OwnerWithoutNotices)
            }
        }
    }
}

/// Works until it is dropped.
#[derive(Debug)]
pub(super) struct Keeper {
    pub(super) role: Role,
    /// Cancelled when the notices that waited at the start are recorded.
    pub(super) caught_up: CancellationToken,
    pub(super) alarms: Arc<Alarms>,
    _working: DropGuard,
}

struct Work {
    transport: Arc<dyn Transport>,
    records: Records,
    queue: String,
    role: Role,
    caught_up: CancellationToken,
    alarms: Arc<Alarms>,
    obstacles: Obstacles,
    noticed: Notify,
}

impl Keeper {
    /// `obstacles` are those of the worker, if the keeper is a part of one.
    pub(super) fn start(
        transport: &Arc<dyn Transport>,
        records: &Records,
        queue: &str,
        role: Role,
        obstacles: Obstacles,
    ) -> Self {
        let alarms = Arc::new(Alarms::new(&with_clock_of(&records.store, transport.env())));
        let caught_up = CancellationToken::new();
        let work = Work {
            transport: Arc::clone(transport),
            records: records.clone(),
            queue: queue.to_owned(),
            role,
            caught_up: caught_up.clone(),
            alarms: Arc::clone(&alarms),
            obstacles,
            noticed: Notify::new(),
        };
        let working = async move { tokio::join!(work.follow_notices(), work.own()) };
        Self { role, caught_up, alarms, _working: background::spawn(working) }
    }
}

impl Work {
    async fn own(&self) {
        let Self { transport, records, queue, obstacles, noticed, alarms, .. } = self;
        if self.role != Role::Reader {
            let search = Search { transport, records, queue, obstacles, noticed, alarms };
            tokio::join!(
                self.announce(),
                self.dispatch(),
                self.discard_erased(),
                self.clean_up(),
                search.run()
            );
        }
    }

    fn duty(&self, kind: &'static str) -> Duty<'_> {
        Duty::new(&self.records.store, kind).resting(INTERVAL)
    }

    async fn dispatch(&self) {
        let duty = self.duty(TASK_DISPATCH).with_alarms(&self.alarms);
        let round = || dispatch::resume(&duty, &self.transport, &self.records, &self.queue);
        duty.run(&CancellationToken::new(), round).await;
    }

    async fn discard_erased(&self) {
        let duty = self.duty(ERASED_LETTERS);
        let round = || Box::pin(erasure::discard_letters(&duty, &self.transport, &self.queue));
        duty.run(&CancellationToken::new(), round).await;
    }

    async fn announce(&self) {
        let reporter = Reporter::new(&self.records.store, "queue of stored tasks not recorded");
        let reporter = reporter.about(&self.queue);
        while reporter.check(self.try_announce().await).is_none() {
            sleep(INTERVAL).await;
        }
    }

    /// Lets the services of this queue's workers know that it has stored tasks.
    async fn try_announce(&self) -> Result<()> {
        let (store, tenant) = (&self.records.store, Tenant::of(&self.transport));
        let key = tenant.item_key(&self.queue);
        if store.item(TASK_QUEUE, &key).await?.is_some() {
            return Ok(());
        }
        let mark = ItemChange::put(TASK_QUEUE, key, "").in_lane(Lane::new(tenant, &*self.queue));
        store.commit(Changes::new().item(mark)).await
    }

    async fn follow_notices(&self) {
        let _ended = self.caught_up.clone().drop_guard();
        if self.role == Role::OwnerWithoutNotices
            || !Need::TASK_NOTICES.is_met(self.transport.capabilities())
        {
            return;
        }
        loop {
            match self.consume().await {
                Err(error)
                    if matches!(error.kind(), ErrorKind::Closed | ErrorKind::Unauthorized) =>
                {
                    return;
                }
                Err(error) => {
                    tracing::warn!(queue = self.queue, error = %Escaped(&error), "status queue not read; retrying");
                }
                Ok(()) => {}
            }
            self.caught_up.cancel();
            sleep(INTERVAL).await;
        }
    }

    async fn consume(&self) -> Result<()> {
        let queue = status_queue(&self.queue);
        let mut waiting = match self.transport.queue_info(&queue).await? {
            Some(info) => info.ready,
            None if self.role == Role::Reader => return Ok(()),
            None => Role::declare(&self.transport, &self.queue).await.map(|_| 0)?,
        };
        let options = ConsumerOptions::default().with_prefetch(PREFETCH);
        let consumer = self.transport.consumer(&queue, options).await?;
        let limits = Defaults::of(&self.transport).limits;
        let deliveries = stream::unfold(consumer, |mut consumer| async move {
            Some((consumer.recv().await?, consumer))
        });
        let recorded = deliveries.map(|delivery| async move {
            notices::record(&self.records, delivery?, limits).await;
            self.noticed.notify_one();
            Result::Ok(())
        });
        let mut recorded = Box::pin(recorded.buffer_unordered(PREFETCH.into()));
        loop {
            if waiting == 0 {
                self.caught_up.cancel();
            }
            let Some(result) = recorded.next().await else { return Ok(()) };
            result?;
            waiting = waiting.saturating_sub(1);
        }
    }

    /// Deletes the due items of all queues. Unfinished tasks never come due.
    async fn clean_up(&self) {
        let unless_awaited = |task: Item| async move {
            Ok((!step_task::is_awaited(&*self.records.store, &task.key).await?).then(Changes::new))
        };
        let never = &CancellationToken::new();
        let sweep = |kind| async move {
            let duty = self.duty(kind);
            duty.run(never, || duty.sweep(CLEANUP_LEASE)).await;
        };
        let [tasks, keys] = [TASK, TASK_KEY].map(|kind| self.duty(kind));
        tokio::join!(
            tasks.run(never, || tasks.sweep_many_with(CLEANUP_LEASE, unless_awaited)),
            keys.run(never, || key_end::sweep(&keys)),
            join_all([TASK_SPARE, TASK_WORKER, TASK_ANSWER, CHANGE].map(sweep)),
        );
    }
}

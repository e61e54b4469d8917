//! Asks the workers of a queue whether they hold tasks that they have not started.
//!
//! A broker does not say which messages are in a prefetch. But a worker with a free handler has none there. The question goes
//! through the broker, so that workers need not poll for it, and the answers through the store.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use postrider_core::{
    Error, ErrorKind, Escaped, PublisherExt, PublisherOptions, Result, Transport,
};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::records::Records;
use crate::{
    consumer::{Counters, Defaults, MAX_PASS_DELAY, PauseSwitch},
    io::{Need, declare_quietly},
    store::{Changes, ItemChange, ItemQuery, kinds::TASK_ANSWER},
    work_queue::cancellation,
};

/// The answers are read after this time.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// How often, and after which pause, a worker looks for a free handler before it answers that it has none.
const LOOKS: u32 = 40;
const LOOK_PAUSE: Duration = Duration::from_millis(50);

const RETENTION: Duration = Duration::from_secs(60);

const FREE: &str = "free";
const BUSY: &str = "busy";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answers {
    /// No consumer holds a task that is recorded as waiting.
    Free,
    /// A worker may still start such tasks.
    Busy,
    /// Some consumers have no store, or do not know the question.
    Missing,
}

pub(super) async fn ask(
    transport: &Arc<dyn Transport>,
    records: &Records,
    queue: &str,
    consumers: u32,
) -> Result<Answers> {
    let call = transport.env().new_id();
    if let Err(error) = send(transport, queue, call).await {
        return if error.is_retryable() { Err(error) } else { Ok(Answers::Missing) };
    }
    sleep(ANSWER_TIME).await;
    let query = ItemQuery::new(TASK_ANSWER, usize::MAX).with_prefix(format!("{call}/"));
    let answers = records.store.items(&query).await?;
    Ok(if answers.iter().any(|answer| answer.data != FREE) {
        Answers::Busy
    } else if answers.len() < consumers as usize {
        Answers::Missing
    } else {
        Answers::Free
    })
}

async fn send(transport: &Arc<dyn Transport>, queue: &str, call: Uuid) -> Result<()> {
    Need::CANCELLING.check(&**transport)?;
    let naming = Defaults::of(transport).naming;
    let exchange = naming.exchange_of_task_queue(queue).ok_or_else(|| {
        Error::new(ErrorKind::NotFound, "publish", "the workers of the queue have no exchange")
    })?;
    declare_quietly(&**transport, &naming, &cancellation::exchange(&exchange)).await?;
    let publisher = transport.publisher(PublisherOptions::default()).await?;
    publisher.publish(cancellation::roll_call(exchange, call)).await
}

/// The side of a worker.
#[derive(Debug)]
pub(in crate::work_queue) struct Attendee {
    records: Records,
    worker: Uuid,
    counters: Arc<Counters>,
    capacity: u64,
    pause: PauseSwitch,
    /// Until when a task that it has left to other workers may wait in a delay queue.
    passing_until: Mutex<Option<Instant>>,
}

impl Attendee {
    pub(super) fn new(
        records: &Records,
        worker: Uuid,
        counters: &Arc<Counters>,
        capacity: u64,
    ) -> Self {
        let (records, counters) = (records.clone(), Arc::clone(counters));
        let (pause, passing_until) = (PauseSwitch::current(), Mutex::default());
        Self { records, worker, counters, capacity, pause, passing_until }
    }

    /// Notes that a stored task returns to its queue after a delay which its record does not have.
    pub(super) fn pass(&self, now: Instant) {
        *self.passing_until.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(now + 2 * MAX_PASS_DELAY);
    }

    fn is_free(&self) -> bool {
        let counters = &self.counters;
        let passing_until = *self.passing_until.lock().unwrap_or_else(PoisonError::into_inner);
        counters.unsettled(&counters.stats()) < counters.capacity(self.capacity)
            && counters.paused.first().is_none()
            && passing_until.is_none_or(|until| !until.elapsed().is_zero())
    }

    pub(in crate::work_queue) async fn answer(&self, call: Uuid) {
        // A paused worker is no consumer, and its answer would stand for that of another.
        if !self.pause.is_open() {
            return;
        }
        let mut answer = BUSY;
        for _ in 0..LOOKS {
            if self.is_free() {
                answer = FREE;
                break;
            }
            sleep(LOOK_PAUSE).await;
        }
        let item = ItemChange::put(TASK_ANSWER, format!("{call}/{}", self.worker), answer);
        let changes = Changes::new().item(item.due_at(self.records.now() + RETENTION));
        if let Err(error) = self.records.store.commit(changes).await {
            tracing::debug!(error = %Escaped(&error), "roll call not answered");
        }
    }
}

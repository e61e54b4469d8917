//! Runs the tasks that this process awaits, while their worker takes no others.
//!
//! A service that stops lets its requests finish, and a request may wait for a task. No other instance may be left to take that
//! task, and a backlog may be in front of it. So the worker searches its queue: it holds the other messages for a moment, and
//! returns them unhandled.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::{ConsumerOptions, Delivery, Escaped, HeldDelivery, Result, Transport};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{Inlet, Process};
use crate::{background::Backoff, io::connection_key};

/// How long an awaited task is left to other instances.
const PATIENCE: Duration = Duration::from_millis(250);

const LOOK_INTERVAL: Duration = Duration::from_millis(25);

/// How many messages a search passes, and for how long. Other instances cannot take them meanwhile.
const MAX_PASSED: u16 = 10_000;
const MAX_HOLD: Duration = Duration::from_secs(3);

/// The pauses after searches in vain, for a task that is delayed or that another worker has prefetched.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// A connection, a queue and the ID of a task.
type Key = (usize, String, String);

/// The number of waiters of each task. Clients and workers have nothing in common but their connection.
static WAITERS: Mutex<BTreeMap<Key, usize>> = Mutex::new(BTreeMap::new());

fn waiters() -> MutexGuard<'static, BTreeMap<Key, usize>> {
    WAITERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Marks a task that no handler has started as awaited, until it is dropped.
pub(crate) struct Awaited(Key);

impl Awaited {
    pub(crate) fn new(transport: &dyn Transport, queue: String, id: &str) -> Self {
        let key = (connection_key(transport), queue, id.to_owned());
        *waiters().entry(key.clone()).or_default() += 1;
        Self(key)
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let mut waiters = waiters();
        match waiters.get_mut(&self.0) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(waiters.remove(&self.0)),
        }
    }
}

/// Runs beside the last handlers of a stopped worker.
pub(super) async fn run<P: Process>(inlet: Inlet<P>, requests_ended: CancellationToken) {
    let abort = inlet.runner.control.abort.clone();
    let mut search =
        Search { inlet, requests_ended, handlers: JoinSet::new(), taken: BTreeSet::new() };
    let running = async {
        search.requests_ended.clone().run_until_cancelled(search.repeat()).await;
        while search.handlers.join_next().await.is_some() {}
    };
    abort.run_until_cancelled(running).await;
    search.handlers.shutdown().await;
}

struct Search<P> {
    inlet: Inlet<P>,
    requests_ended: CancellationToken,
    /// Each returns the ID of its task.
    handlers: JoinSet<String>,
    /// The tasks that were found. One that returns to its queue at once must wait for the next search.
    taken: BTreeSet<String>,
}

impl<P: Process> Search<P> {
    fn transport(&self) -> &Arc<dyn Transport> {
        self.inlet.runner.dead_letters.broker().0
    }

    fn key(&self, id: &str) -> Key {
        (connection_key(&**self.transport()), self.inlet.queue.to_string(), id.to_owned())
    }

    /// Returns the IDs of the awaited tasks that are not found yet.
    fn wanted(&self) -> BTreeSet<String> {
        let (first, waiters) = (self.key(""), waiters());
        let own = waiters.range(&first..).map(|it| it.0);
        let own = own.take_while(|key| (key.0, &key.1) == (first.0, &first.1));
        own.map(|key| key.2.clone()).filter(|id| !self.taken.contains(id)).collect()
    }

    /// Never completes.
    async fn repeat(&mut self) {
        let (env, mut backoff) = (self.transport().env().clone(), BACKOFF);
        let (mut not_found, mut again) = (BTreeSet::new(), env.now());
        loop {
            while let Some(ended) = self.handlers.try_join_next() {
                self.taken.remove(&ended.unwrap_or_default());
            }
            let mut wanted = self.wanted();
            wanted.retain(|id| env.now() >= again || !not_found.contains(id));
            sleep(if wanted.is_empty() { LOOK_INTERVAL } else { PATIENCE }).await;
            if wanted.is_disjoint(&self.wanted()) || self.inlet.is_paused() {
                continue;
            }
            if let Err(error) = self.search().await {
                tracing::warn!(queue = &*self.inlet.queue, error = %Escaped(&error), "awaited tasks not received");
            }
            wanted.append(&mut not_found);
            not_found = &wanted & &self.wanted();
            if not_found.is_empty() {
                backoff = BACKOFF;
            }
            again = env.deadline(backoff.next_delay());
        }
    }

    /// Consumes until no task is wanted, or other messages have been held for too long.
    async fn search(&mut self) -> Result<()> {
        let transport = Arc::clone(self.transport());
        // Where a release counts as a failure, the tasks in front are handled instead.
        let may_pass = transport.capabilities().uncounted_release;
        let handlers = u16::try_from(self.inlet.runner.settings.concurrency).unwrap_or(u16::MAX);
        let prefetch = if may_pass { MAX_PASSED } else { handlers };
        // Declared first, so that they return after the consumer has ended.
        let mut passed = Vec::new();
        let options = ConsumerOptions::default().with_prefetch(prefetch);
        let mut consumer = transport.consumer(&self.inlet.queue, options).await?;
        let (env, mut until) = (transport.env(), None);
        let (mut wanted, mut next_look) = (self.wanted(), env.deadline(LOOK_INTERVAL));
        while !wanted.is_empty() && until.is_none_or(|until| env.now() < until) {
            if let Ok(received) = timeout(LOOK_INTERVAL, consumer.recv()).await {
                let Some(delivery) = received.transpose()? else { break };
                let id = delivery.message().message_id.as_deref().unwrap_or_default().to_owned();
                wanted.remove(&id);
                let is_wanted = !self.taken.contains(&id) && waiters().contains_key(&self.key(&id));
                if is_wanted || !may_pass {
                    self.start(id, delivery);
                } else {
                    until.get_or_insert_with(|| env.deadline(MAX_HOLD));
                    passed.push(Passed(Some(delivery.hold())));
                }
            }
            if env.now() >= next_look {
                (wanted, next_look) = (self.wanted(), env.deadline(LOOK_INTERVAL));
            }
        }
        Ok(())
    }

    fn start(&mut self, id: String, delivery: Delivery) {
        self.taken.insert(id.clone());
        let (inlet, requests_ended) = (self.inlet.clone(), self.requests_ended.clone());
        self.handlers.spawn(async move {
            match requests_ended.run_until_cancelled(inlet.slot()).await.flatten() {
                Some(slot) => inlet.handle_received(delivery, slot).await,
                None => delivery.release(),
            }
            id
        });
    }
}

/// Releases its message when it is dropped. Otherwise the transport would report it as abandoned.
struct Passed(Option<HeldDelivery>);

impl Drop for Passed {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(HeldDelivery::release);
    }
}

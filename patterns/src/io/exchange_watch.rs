//! Notices that an exchange was deleted, and declares it again as it was.
//!
//! Its bindings are deleted with it, and the broker reports neither. A message for an exchange without some of its bindings is
//! confirmed, and lost. All processes therefore follow the same times, which are not options for that reason:
//!
//! 1. Each looks up the exchange every [`CHECK_INTERVAL`]. Once it is missing, publishers send nothing.
//! 2. It is declared only after [`RESTORE_DELAY`], when all of them have found it missing.
//! 3. Consumers bind when they find it again. Publishers wait for another [`BIND_TIME`].

use std::{
    future::pending,
    iter::successors,
    ptr,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Error, ErrorKind, Escaped, Exchange, Existing, MissingResource, Result, Topology, Transport,
    Verdict, is_reserved_name, watch,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{declare_quietly, ignore_unroutable};
use crate::{background, message::Naming};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const RESTORE_DELAY: Duration = Duration::from_secs(5);

const BIND_TIME: Duration = Duration::from_secs(5);

/// Consumers may not have noticed a shorter absence, which another program has ended.
const NOTICED_AFTER: Duration = Duration::from_secs(2);

/// Each refused declaration is an error in the broker's log, and uses up a channel.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// By the address of the innermost transport, which the watch keeps alive.
static WATCHES: Mutex<Vec<(usize, Weak<ExchangeWatch>)>> = Mutex::new(Vec::new());

pub(super) fn innermost(transport: &dyn Transport) -> &dyn Transport {
    successors(Some(transport), |layer| layer.inner()).last().unwrap_or(transport)
}

/// Identifies the connection, whatever wraps it.
pub(crate) fn key(transport: &dyn Transport) -> usize {
    ptr::from_ref(innermost(transport)).addr()
}

fn watches() -> MutexGuard<'static, Vec<(usize, Weak<ExchangeWatch>)>> {
    WATCHES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn watches_of(watches: &[(usize, Weak<ExchangeWatch>)], key: usize) -> Vec<Arc<ExchangeWatch>> {
    watches.iter().filter(|(it, _)| *it == key).filter_map(|(_, watch)| watch.upgrade()).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Bound,
    Missing,
    /// The exchange has returned, but may lack bindings.
    Binding,
}

/// Watches one exchange for all patterns on a connection, until it is dropped.
#[derive(Debug)]
pub(crate) struct ExchangeWatch {
    watcher: Arc<Watcher>,
    _task: DropGuard,
}

impl ExchangeWatch {
    /// Lookups begin after [`remember`](Self::remember). `rebind_interval` is the time after which consumers bind again
    /// without a cause.
    pub(crate) fn of(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        name: &str,
        rebind_interval: Duration,
    ) -> Arc<Self> {
        let (key, deletions) = (key(&**transport), innermost(&**transport).deletions());
        let started = transport.env().now();
        let mut watches = watches();
        if let Some(watch) = watches_of(&watches, key).into_iter().find(|it| it.name() == name) {
            return watch;
        }
        let watcher = Arc::new(Watcher {
            transport: Arc::clone(transport),
            naming: naming.clone(),
            name: name.to_owned(),
            rebind_interval,
            started,
            known: OnceLock::new(),
            seen: Notify::new(),
            phase: watch::Sender::new(Phase::Bound),
            has_vanished: AtomicBool::new(false),
            refused: CancellationToken::new(),
        });
        let task = background::spawn(Arc::clone(&watcher).run(deletions));
        let watch = Arc::new(Self { watcher, _task: task });
        watches.retain(|(_, watch)| watch.strong_count() > 0);
        watches.push((key, Arc::downgrade(&watch)));
        watch
    }

    /// Returns the watches whose exchange was missing at any time.
    pub(crate) fn vanished(transport: &dyn Transport) -> Vec<Arc<Self>> {
        let key = key(transport);
        let mut found = watches_of(&watches(), key);
        found.retain(|it| it.watcher.has_vanished.load(Ordering::Relaxed));
        found
    }

    pub(crate) fn name(&self) -> &str {
        &self.watcher.name
    }

    pub(crate) fn entity(&self) -> String {
        format!("exchange '{}'", self.name())
    }

    pub(super) fn phases(&self) -> watch::Receiver<Phase> {
        self.watcher.phase.subscribe()
    }

    /// Waits until the broker has refused a lookup. The exchange is then not watched.
    pub(super) async fn refused(&self) {
        self.watcher.refused.cancelled().await;
    }

    /// Reads the arguments of the exchange, unless they are known. With a guessed kind, the program that owns the exchange
    /// could no longer declare it.
    pub(crate) async fn remember(&self) {
        let Watcher { transport, name, known, seen, .. } = &*self.watcher;
        if known.get().is_some() || is_reserved_name(name) {
            return;
        }
        let topic = Exchange::topic(name.clone());
        let exchange = match transport.adopt_exchange(&topic).await {
            Ok(Existing::Found(found)) => Some(found),
            Ok(Existing::Hidden) if !self.watcher.only_checks() => {
                // Without the permission, declaring it fails too, which the transport reports in its health.
                let plan = transport.plan(&Topology::new().exchange(topic.clone())).await;
                plan.is_err_and(|error| error.kind() == ErrorKind::Unauthorized).then_some(topic)
            }
            Ok(Existing::Missing) => return,
            Err(error) if error.is_retryable() => return,
            _ => None,
        };
        known.get_or_init(|| exchange);
        seen.notify_one();
    }

    /// Whether this process has seen the exchange.
    pub(crate) fn is_known(&self) -> bool {
        self.watcher.known.get().is_some()
    }

    /// Notes that publishing has failed, perhaps for the lack of the exchange. A verdict has only a text.
    pub(crate) fn report(&self, failure: &Error) {
        if failure.message().contains(&format!("no {}", self.entity())) {
            self.watcher.has_vanished.store(true, Ordering::Relaxed);
            // In other phases, it is looked up anyway, and the failure may be older than its return.
            self.watcher.phase.send_if_modified(|phase| {
                let is_news = *phase == Phase::Bound;
                if is_news {
                    *phase = Phase::Missing;
                }
                is_news
            });
        }
    }

    fn problem(&self) -> Option<String> {
        let state = match *self.watcher.phase.borrow() {
            Phase::Bound => return None,
            Phase::Missing => "does not exist again yet",
            Phase::Binding => "its consumers may not have bound again yet",
        };
        Some(format!("the {} was deleted, and {state}", self.entity()))
    }

    pub(crate) fn missing(&self) -> Option<MissingResource> {
        self.problem().map(|cause| MissingResource::new(self.entity(), cause))
    }

    /// Fails while a running consumer could miss a message.
    pub(crate) fn check(&self) -> Result<()> {
        let Some(why) = self.problem() else { return Ok(()) };
        let error = Error::new(ErrorKind::Rejected, "publish", why);
        Err(error.with_context("exchange", self.name().to_owned()))
    }

    /// As [`ignore_unroutable`] and [`check`](Self::check): the message may have reached the broker after the deletion.
    pub(crate) fn check_verdict(&self, verdict: Verdict) -> Result<()> {
        ignore_unroutable(verdict).inspect_err(|error| self.report(error))?;
        self.check()
    }
}

#[derive(Debug)]
struct Watcher {
    transport: Arc<dyn Transport>,
    naming: Naming,
    name: String,
    rebind_interval: Duration,
    started: Instant,
    /// Set once the exchange has existed; `None` if its arguments cannot be read.
    known: OnceLock<Option<Exchange>>,
    seen: Notify,
    phase: watch::Sender<Phase>,
    has_vanished: AtomicBool,
    refused: CancellationToken,
}

/// Whether the next lookup would fail too.
fn is_lasting(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::Unsupported | ErrorKind::Closed)
}

impl Watcher {
    async fn run(self: Arc<Self>, mut deletions: Option<BoxStream<'static, ()>>) {
        let (mut phases, mut hold) = (self.phase.subscribe(), None);
        loop {
            let reported = async {
                if let Some(hold) = hold {
                    sleep(hold).await;
                    self.phase.send_replace(Phase::Bound);
                    tracing::info!(exchange = self.name, "exchange is used again");
                }
                drop(phases.wait_for(|phase| *phase == Phase::Missing).await);
            };
            tokio::select! {
                biased;
                () = self.wait_for_loss(&mut deletions) => {}
                () = reported => {}
            }
            self.has_vanished.store(true, Ordering::Relaxed);
            self.phase.send_replace(Phase::Missing);
            tracing::error!(
                exchange = self.name,
                "exchange has vanished with its bindings; stopped consumers miss its messages until they start"
            );
            // Consumers on a provisioned topology do not bind without a cause.
            let is_noticed = self.restore().await >= NOTICED_AFTER || self.only_checks();
            let unnoticed = if is_noticed { Duration::ZERO } else { self.rebind_interval };
            hold = Some(unnoticed.saturating_add(BIND_TIME));
            self.phase.send_replace(Phase::Binding);
        }
    }

    /// Keeps to the times of the first check, however long a lookup has taken.
    async fn next_check(&self) {
        let elapsed = (self.transport.env().now() - self.started).as_nanos();
        let late = u64::try_from(elapsed % CHECK_INTERVAL.as_nanos()).unwrap_or_default();
        sleep(CHECK_INTERVAL.saturating_sub(Duration::from_nanos(late))).await;
    }

    async fn wait_for_loss(&self, deletions: &mut Option<BoxStream<'static, ()>>) {
        while self.known.get().is_none() {
            self.seen.notified().await;
        }
        loop {
            self.next_check().await;
            match (self.transport.has_exchange(&self.name).await, &mut *deletions) {
                (Ok(false), _) => return,
                // Polling would make a month of virtual time take minutes.
                (Ok(true), Some(deletions)) => deletions.next().await.unwrap_or_default(),
                (Ok(true), None) => {}
                (Err(error), _) => {
                    tracing::debug!(exchange = self.name, error = %Escaped(&error), "exchange not checked");
                    if error.kind() == ErrorKind::Unauthorized {
                        self.refused.cancel();
                    }
                    if is_lasting(&error) {
                        return pending().await;
                    }
                }
            }
        }
    }

    /// Waits until the exchange exists, or the next message must show that. Returns for how long it was seen missing.
    async fn restore(&self) -> Duration {
        let env = self.transport.env();
        let (found_at, mut absence) = (env.now(), Duration::ZERO);
        let mut declare_at = if self.only_checks() { found_at } else { found_at + RESTORE_DELAY };
        loop {
            self.next_check().await;
            let asked_at = env.now();
            let is_unknown = match self.transport.has_exchange(&self.name).await {
                Ok(true) => return absence,
                Ok(false) => {
                    absence = asked_at - found_at;
                    false
                }
                Err(error) if is_lasting(&error) => true,
                Err(_outage) => continue,
            };
            if asked_at >= declare_at {
                if self.declare().await || is_unknown {
                    return absence;
                }
                declare_at = env.deadline(PAUSE_AFTER_FAILURE);
            }
        }
    }

    /// Whether declaring only checks that an exchange exists.
    fn only_checks(&self) -> bool {
        let capabilities = self.transport.capabilities();
        capabilities.provisioned || !capabilities.topology
    }

    /// Returns whether the exchange exists. If it may not be declared, the health of the transport has the cause.
    async fn declare(&self) -> bool {
        let known = self.known.get().cloned().flatten();
        let checked = || self.only_checks().then(|| Exchange::topic(self.name.clone()));
        let Some(exchange) = known.or_else(checked) else {
            tracing::error!(
                exchange = self.name,
                "exchange not declared again, because its kind is unknown; its consumers or its owner must declare it"
            );
            return false;
        };
        let topology = Topology::new().exchange(exchange);
        let declared = declare_quietly(&*self.transport, &self.naming, &topology).await;
        if let Err(error) = &declared {
            tracing::error!(exchange = self.name, error = %Escaped(error), "exchange not declared again");
        }
        declared.is_ok()
    }
}

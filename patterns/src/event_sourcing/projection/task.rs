//! Runs a projection. It commits the changes together with the checkpoint, so that each event takes effect once.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind, Escaped, Result, sync::lock};
use tokio::time::{sleep, timeout};

use super::{
    Call, Checkpoint, Handler, Output, ProjectionFailure,
    batch::{Batch, Batching},
    handover::{self, Next},
    history::History,
    instances::Instance,
    rebuild,
    scope::Scope,
};
use crate::{
    background::{Backoff, key_scope::KeyScope},
    consumer::{Count, Counters, LoopControl, PauseSwitch, State, catch_panic},
    error::{ErrorClass, HandlerError, codes},
    store::{
        Board, Changes, ItemChange, Lease, Reporter, Store, StoredEvent, Topics,
        kinds::{LAST_REBUILD, PROJECTION_PAUSE, VIEW},
        needs_polling,
    },
};

/// How long a start waits for the broker to tell whether the projection is paused.
const PAUSE_LOOKUP: Duration = Duration::from_secs(5);

const PAUSE: Duration = Duration::from_millis(100);

/// A store in memory is not polled, so only this time ends the wait after a change of the checkpoint by others.
const MAX_IDLE: Duration = Duration::from_secs(3);

/// The names of views can come from data. Further ones are not recorded.
const MAX_VIEWS: usize = 100;

/// The time between two log entries about a long catch-up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The delays after failures of one event.
const EVENT_BACKOFF: Backoff = Backoff::new(PAUSE, Duration::from_secs(10));

/// The delays while the store is unavailable. They are short, so that work resumes soon after a failover.
const STORE_BACKOFF: Backoff = Backoff::new(PAUSE, Duration::from_secs(2));

/// The result of [`ProjectionTask::catch_up`].
enum Progress {
    /// No event follows this checkpoint.
    Idle(Checkpoint),
    Handled,
    /// Several events have failed together.
    BatchFailed,
    EventFailed,
    /// Another instance needs the lease, for at least this time.
    HandOver(Duration),
}

/// What a projection remembers between its attempts.
struct Failed {
    /// The first and the last position of the last batch that has failed. Both are 0 after the projection has passed them.
    first: u64,
    position: u64,
    /// Whether the store may have a [`ProjectionFailure`], also one of an earlier process.
    may_be_stored: bool,
}

pub(super) struct ProjectionTask {
    pub(super) name: String,
    pub(super) store: Arc<dyn Store>,
    pub(super) instance: Instance,
    pub(super) handler: Handler,
    pub(super) batching: Mutex<Batching>,
    pub(super) max_events: usize,
    pub(super) lease: Lease,
    pub(super) control: LoopControl,
    pub(super) pause: PauseSwitch,
    /// Whether the store may show this process as paused.
    pub(super) may_be_marked: AtomicBool,
    pub(super) counters: Arc<Counters>,
}

impl ProjectionTask {
    pub(super) async fn run(self) {
        let Self { control, lease, .. } = &self;
        let projection = async {
            while let Some(Some(pause)) = lease.run(&control.stop, || self.follow()).await {
                lease.release().await;
                control.stop.run_until_cancelled(sleep(pause)).await;
            }
        };
        tokio::select! {
            biased;
            () = control.abort.cancelled() => {}
            () = projection => {}
            never = self.instance.keep_announced() => match never {},
        }
        control.state.send_replace(State::Ended(None));
        tokio::join!(lease.release(), self.instance.withdraw());
    }

    /// Handles events until a stop. Returns a pause if another instance must take over.
    async fn follow(&self) -> Option<Duration> {
        let stop = &self.control.stop;
        let scope = Scope::of(self.instance.definition.as_deref());
        let mut work = self.store.subscribe(scope.topics() | Topics::items(LAST_REBUILD));
        // For the wake-ups that are lost, and for the changes of its checkpoint by others.
        let watch = Board::of(&self.store).watch(scope.marks(&self.name), Topics::default());
        let reporter = Reporter::new(&self.store, "projection failed").about(&self.name);
        let (mut event_backoff, mut store_backoff) = (EVENT_BACKOFF, STORE_BACKOFF);
        let (mut failed, mut retried_position) =
            (Failed { first: 0, position: 0, may_be_stored: true }, 0);
        let mut history = None;
        // Otherwise each instance would search for the failing event again, each time it takes over.
        if self.instance.definition.is_some()
            && let Ok(Some(failure)) = ProjectionFailure::read(&*self.store, &self.name).await
        {
            (failed.first, failed.position) = (failure.position, failure.position);
        }
        stop.run_until_cancelled(timeout(PAUSE_LOOKUP, self.pause.allows())).await;
        while let Some(unpaused) = stop.run_until_cancelled(self.unpaused()).await {
            work.take();
            let progress = match unpaused {
                Ok(()) => self.catch_up(&scope, &mut failed, &mut history).await,
                Err(error) => Err(error),
            };
            let progress = reporter.check(progress.inspect_err(|error| {
                self.counters.last_failure.set(self.store.timestamp(), error);
            }));
            if progress.is_some() {
                store_backoff = STORE_BACKOFF;
            }
            if retried_position != failed.position {
                (retried_position, event_backoff) = (failed.position, EVENT_BACKOFF);
            }
            let delay = match progress {
                Some(Progress::Handled) => continue,
                Some(Progress::HandOver(pause)) => return Some(pause),
                Some(Progress::Idle(checkpoint)) => {
                    tokio::select! {
                                            biased;
                                            _woken = work.next() => {}
                    () = watch.changed(scope.idle_marks(checkpoint)) => {}
                    () = sleep(MAX_IDLE), if !needs_polling(&*self.store) => {}
                                            () = self.pause.paused() => {}
                                            () = stop.cancelled() => {}
                                        }
                    continue;
                }
                Some(Progress::BatchFailed) => PAUSE,
                Some(Progress::EventFailed) => event_backoff.next_delay(),
                None => store_backoff.next_delay(),
            };
            stop.run_until_cancelled(sleep(delay)).await;
        }
        None
    }

    /// Waits during a pause, and marks it in the store, because the status is read without a broker. The mark names the owner
    /// of the lease, so it ends with this process.
    async fn unpaused(&self) -> Result<()> {
        while self.pause.is_paused() {
            self.may_be_marked.store(true, Ordering::Relaxed);
            let mark =
                ItemChange::put(PROJECTION_PAUSE, &*self.name, self.lease.owner().to_string());
            self.store.commit(Changes::new().item(mark)).await?;
            self.pause.unpaused().await;
        }
        if self.may_be_marked.load(Ordering::Relaxed) {
            let unmark = ItemChange::delete(PROJECTION_PAUSE, &*self.name);
            self.store.commit(Changes::new().item(unmark)).await?;
            self.may_be_marked.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Handles the events that are stored now.
    ///
    /// A failover to a lagging standby undoes the last commits, and their positions may be used again. So the checkpoint is
    /// never remembered, and it is written once more before events are read. A database that has lost one of these events has
    /// also lost that write. The commit of the handler then conflicts, and does not pass the new events at these positions.
    ///
    /// `known` is the history after the last call that had no failure, with its checkpoint.
    async fn catch_up(
        &self,
        scope: &Scope,
        failed: &mut Failed,
        known: &mut Option<(Checkpoint, History)>,
    ) -> Result<Progress> {
        let definition = self.instance.definition.as_deref();
        let mut checkpoint = self.read_checkpoint().await?;
        if let Some(definition) =
            definition.filter(|_| known.as_ref().is_none_or(|(left, _)| *left != checkpoint))
        {
            definition.register(&*self.store, &self.name).await?;
        }
        if checkpoint.is_rebuilding {
            rebuild::finish(&*self.store, &self.name).await?;
            return Ok(Progress::Handled);
        }
        let Some(end) = scope.end(&*self.store, checkpoint.position).await? else {
            return Ok(Progress::Idle(checkpoint));
        };
        let mut fence = checkpoint.move_to(checkpoint.position, &self.name);
        let mut history = match known.take() {
            // The history begins with the first event, also after a rebuild.
            _ if checkpoint.position == 0 => {
                let new = definition.map_or_else(History::default, |_| History::of_entities(end));
                fence = fence.item(new.put(&self.name)?);
                new
            }
            Some((left, history)) if left == checkpoint => history,
            _ => History::read(&*self.store, &self.name).await?,
        };
        self.store.commit(fence).await?;
        checkpoint = checkpoint.moved_to(checkpoint.position);
        // An erasure that has preceded a rebuild, or one of these events, applies to the handler.
        let keys = KeyScope::begin();
        let mut page = Vec::new();
        let mut next_report = Env::system().deadline(PROGRESS_INTERVAL);
        while checkpoint.position < end
            && !self.control.stop.is_cancelled()
            && !self.pause.is_paused()
        {
            if Env::system().now() >= next_report {
                next_report = Env::system().deadline(PROGRESS_INTERVAL);
                tracing::info!(
                    projection = self.name,
                    position = checkpoint.position,
                    end,
                    "projection is catching up"
                );
            }
            if page.is_empty() {
                let query = scope.events_after(checkpoint.position, self.max_events);
                page = self.store.events(&query).await?;
                page.retain(|event| event.position <= end);
            }
            let events: Vec<_> =
                match self.instance.next(self.batch(&page, failed), &history).await? {
                    Next::Take(count) => page.drain(..count).collect(),
                    Next::HandOver(pause) => return Ok(Progress::HandOver(pause)),
                };
            let (count, Some(last)) = (events.len(), events.last().cloned()) else { break };
            let (first, before) = (events[0].clone(), checkpoint);
            let mut changes = checkpoint.move_to(last.position, &self.name);
            let is_first = history.is_uncleared;
            let changed = match definition {
                Some(_) => history.after_of_entities(&events),
                None => history.after(&events, |event| self.instance.handles(event)),
            };
            if let Some(changed) = changed {
                changes = changes.item(changed.put(&self.name)?);
                history = changed;
            }
            let positions: Vec<_> = events.iter().map(|event| event.position).collect();
            let mut views = BTreeSet::new();
            let Some(handled) = keys
                .run(self.handle(Call { events, changes, is_first }, &mut views))
                .await
                .transpose()
            else {
                return Ok(Progress::Handled);
            };
            match &handled {
                Ok(stored) => self.count(
                    positions.partition_point(|position| *position <= stored.position),
                    Count::Acked,
                ),
                Err(_) => self.count(count, Count::Retried),
            }
            checkpoint = checkpoint.moved_to(last.position);
            match handled {
                Ok(stored) if stored == checkpoint => {
                    if checkpoint.position >= failed.position {
                        (failed.first, failed.position) = (0, 0);
                    }
                    self.clear_failure(failed).await?;
                    checkpoint = self.record_views(views, &mut history, checkpoint).await?;
                }
                Ok(_changed_by_another) => return Ok(Progress::Handled),
                // No event is the cause, so none is searched or offered for a skip.
                Err(error) if error.is_outage() => {
                    self.counters.obstacles.report_outage(&error, Duration::ZERO);
                    let cause = error.message().to_owned();
                    return Err(Error::new(ErrorKind::Unavailable, "project", cause));
                }
                // An erasure, a rebuild or another instance has come first.
                Err(_) if definition.is_some() && self.read_checkpoint().await? != before => {
                    return Ok(Progress::Handled);
                }
                Err(error) => {
                    self.counters.last_failure.set(self.store.timestamp(), &error);
                    if error.code() == codes::NOT_CLEARED {
                        failed.may_be_stored = true;
                        return self.report_event(&error, &first, before).await;
                    }
                    (failed.first, failed.position) = (first.position, last.position);
                    if count > 1 {
                        return self.report_batch(&error, count, &first, &last).await;
                    }
                    failed.may_be_stored = true;
                    return self.report_event(&error, &last, before).await;
                }
            }
        }
        *known = Some((checkpoint, history));
        Ok(Progress::Handled)
    }

    /// Returns the checkpoint afterwards.
    async fn record_views(
        &self,
        mut views: BTreeSet<String>,
        history: &mut History,
        checkpoint: Checkpoint,
    ) -> Result<Checkpoint> {
        views.retain(|kind| {
            kind.strip_prefix(VIEW) != Some(&self.name) && !history.views.contains(kind)
        });
        if views.is_empty() || history.views.len() >= MAX_VIEWS {
            return Ok(checkpoint);
        }
        history.views.append(&mut views);
        self.store.commit(checkpoint.fence(&self.name).item(history.put(&self.name)?)).await?;
        Ok(checkpoint.moved_to(checkpoint.position))
    }

    /// Returns the first events of a page that the handler may receive together.
    fn batch<'a>(&self, page: &'a [StoredEvent], failed: &Failed) -> &'a [StoredEvent] {
        // Halving finds the failing event with few attempts.
        let page = match page.partition_point(|event| event.position <= failed.position) {
            0 => page,
            // A rebuild has begun since the failure.
            _ if page[0].position < failed.first => page,
            suspects => &page[..suspects.div_ceil(2)],
        };
        &page[..lock(&self.batching).length(page, |event| self.instance.handles(event))]
    }

    /// Logs the failure of `count` events. Fails if the store is the cause.
    async fn report_batch(
        &self,
        error: &HandlerError,
        count: usize,
        first: &StoredEvent,
        last: &StoredEvent,
    ) -> Result<Progress> {
        if matches!(error.class(), ErrorClass::Unavailable | ErrorClass::Unknown) {
            self.read_checkpoint().await?;
        }
        tracing::warn!(
            error = %Escaped(&error), projection = self.name, events = count,
            first_stream = first.stream, first_position = first.position, last_position = last.position,
            "projection failed; retrying with fewer events"
        );
        Ok(Progress::BatchFailed)
    }

    /// Logs and stores the failure of the event after the checkpoint `before`. Fails if the store is the cause.
    async fn report_event(
        &self,
        error: &HandlerError,
        event: &StoredEvent,
        before: Checkpoint,
    ) -> Result<Progress> {
        let (store, projection) = (&*self.store, &self.name);
        let checkpoint = self.read_checkpoint().await?;
        tracing::warn!(
            error = %Escaped(&error), projection,
            stream = event.stream, version = event.version, position = event.position,
            "projection failed on an event; retrying"
        );
        // Otherwise a skip, rebuild or erasure has made the handler's commit fail, and the event is not the cause.
        if checkpoint == before {
            let earlier = ProjectionFailure::read(store, projection).await?;
            let earlier = earlier.filter(|earlier| earlier.is_about(event));
            let failure =
                ProjectionFailure::after(earlier.as_ref(), event, error, store.timestamp());
            store.commit(Changes::new().item(failure.put(projection)?)).await?;
        }
        // The other instance may be of a release that can handle the event.
        if self.instance.definition.is_some() && self.instance.has_others().await? {
            return Ok(Progress::HandOver(handover::PAUSE));
        }
        Ok(Progress::EventFailed)
    }

    async fn clear_failure(&self, failed: &mut Failed) -> Result<()> {
        if failed.may_be_stored
            && ProjectionFailure::read(&*self.store, &self.name).await?.is_some()
        {
            self.store.commit(Changes::new().item(ProjectionFailure::delete(&self.name))).await?;
        }
        failed.may_be_stored = false;
        Ok(())
    }

    /// Returns the new checkpoint, or `None` if the handler needs a smaller batch. Sets `views` to the kinds of its rows.
    async fn handle(
        &self,
        call: Call,
        views: &mut BTreeSet<String>,
    ) -> Result<Option<Checkpoint>, HandlerError> {
        let position = call.events.last().map_or(0, |event| event.position);
        let count = call.events.iter().filter(|event| self.instance.handles(event)).count();
        let handling = catch_panic(async { (self.handler)(call, &self.counters.tolerance).await });
        let has_transaction =
            self.instance.definition.as_ref().is_some_and(|it| it.output == Output::Tables);
        let Some((handled, written)) =
            Batch::run(&self.name, count, has_transaction, handling).await
        else {
            let mut batching = lock(&self.batching);
            *batching = batching.smaller();
            tracing::warn!(
                projection = self.name,
                "the handler reads a row that it has changed in the same batch; using smaller batches. It is faster if it \
                 reads and writes each row once"
            );
            return Ok(None);
        };
        handled?;
        *views = written;
        let checkpoint = self.read_checkpoint().await?;
        // A projection of entities may commit a part of its batch.
        if checkpoint.position < position && self.instance.definition.is_none() {
            let reason = "the handler has not committed the checkpoint; commit it together with the effects, in the \
                          store of the projection";
            return Err(HandlerError::internal(reason));
        }
        Ok(Some(checkpoint))
    }

    async fn read_checkpoint(&self) -> Result<Checkpoint> {
        Checkpoint::read(&*self.store, &self.name).await
    }

    fn count(&self, events: usize, outcome: Count) {
        for _ in 0..events {
            self.counters.add(Count::Received);
            self.counters.add(outcome);
        }
    }
}

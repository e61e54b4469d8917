//! Searches queues in the background, and rarely: on some brokers, a search hides the dead letters from other readers.

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use askama::Template;
use chrono::{DateTime, Utc};
use postrider_core::{ErrorKind, sync::lock};
use postrider_patterns::{
    DeadLetters,
    dead_letters::{Coverage, DeadMessage, Fingerprint},
};
use tokio::time::{Instant, timeout};

use super::{
    activity::{Activity, Redrive},
    index::Index,
};
use crate::{
    app::App,
    blocking::on_blocking_pool,
    page::{Failure, Page},
};

/// Of whole queues, and as many for searches with a text.
const MAX_READERS: usize = 4;

/// How long a page waits for the broker, and then for a search, before it shows what it has.
const COUNT_WAIT: Duration = Duration::from_millis(100);
const SEARCH_WAIT: Duration = Duration::from_millis(200);

/// A queue that has changed is searched again after a pause of this many times the last search.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(3);

/// The queues that were viewed last, the oldest first.
#[derive(Default)]
pub(super) struct Readers(Mutex<Vec<Arc<Reader>>>);

pub(super) struct Reader {
    /// The queue in which the messages failed.
    pub(super) queue: String,
    /// Empty for all dead letters.
    pub(super) text: String,
    pub(super) activity: Arc<Activity>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last: Option<Arc<Search>>,
    /// A later search that has ended at the dead letter that it wanted. Its index is no list of the queue.
    lookup: Option<Search>,
    /// The number of dead letters that the running search or repair has read, and the total.
    progress: Option<(u64, u64)>,
    is_searching: bool,
}

/// A finished search.
pub(super) struct Search {
    pub(super) id: String,
    pub(super) index: Index,
    pub(super) coverage: Result<Coverage, Failure>,
    pub(super) at: DateTime<Utc>,
    pub(super) wanted: Option<Fingerprint>,
    pause_ends: Instant,
    /// The number of repairs before it.
    repairs: u64,
}

#[derive(Template)]
#[template(path = "dead_letters/reading.html")]
struct Reading<'a> {
    queue: &'a str,
    progress: (u64, u64),
    redrive: Option<Arc<Redrive>>,
}

/// Returns the queue whose dead letters `name` has, or else `name`.
pub(super) fn source_queue(app: &App, name: &str) -> Result<String, Failure> {
    let template = DeadLetters::of(&app.transport()?, "\0");
    let (start, end) = template.queue().split_once('\0').unwrap_or_default();
    Ok(name.strip_prefix(start).and_then(|it| it.strip_suffix(end)).unwrap_or(name).to_owned())
}

impl Readers {
    pub(super) fn of(&self, app: &App, queue: &str, text: &str) -> Result<Arc<Reader>, Failure> {
        let (queue, text) = (source_queue(app, queue)?, text.trim().to_owned());
        let mut readers = lock(&self.0);
        let reader = match readers.iter().position(|it| it.queue == queue && it.text == text) {
            Some(position) => readers.remove(position),
            None => {
                let activity =
                    readers.iter().find(|it| it.queue == queue).map(|it| Arc::clone(&it.activity));
                Arc::new(Reader {
                    queue,
                    text,
                    activity: activity.unwrap_or_default(),
                    state: Mutex::default(),
                })
            }
        };
        let is_alike = |other: &Reader| other.text.is_empty() == reader.text.is_empty();
        if readers.iter().filter(|it| is_alike(it)).count() >= MAX_READERS {
            let idle = readers.iter().position(|it| is_alike(it) && Arc::strong_count(it) == 1);
            let busy =
                || Failure::unavailable("The console is busy with other searches. Try again soon.");
            readers.remove(idle.ok_or_else(busy)?);
        }
        readers.push(Arc::clone(&reader));
        Ok(reader)
    }
}

impl Reader {
    pub(super) fn last(&self) -> Option<Arc<Search>> {
        let (last, repairs) =
            (&mut lock(&self.state).last, self.activity.repairs.load(Ordering::Relaxed));
        last.take_if(|search| search.repairs != repairs);
        last.clone()
    }

    /// Returns a whole dead letter, if a search has kept it.
    pub(super) fn message(&self, wanted: Fingerprint) -> Option<DeadMessage> {
        let (state, repairs) = (lock(&self.state), self.activity.repairs.load(Ordering::Relaxed));
        let searches = state.lookup.iter().chain(state.last.as_deref());
        searches
            .filter(|it| it.repairs == repairs)
            .find_map(|it| it.index.messages.get(&wanted).cloned())
    }

    pub(super) fn forget(&self) {
        lock(&self.state).last = None;
    }

    pub(super) fn progress(&self) -> Option<(u64, u64)> {
        let state = lock(&self.state);
        state.progress.or_else(|| state.is_searching.then_some((0, 0)))
    }

    /// The page for the time before a result.
    pub(super) fn progress_page(&self) -> Result<Page, Failure> {
        let redrive = self.activity.redrives().running.upgrade();
        let reading =
            Reading { redrive, queue: &self.queue, progress: self.progress().unwrap_or_default() };
        Ok(Page::new("Dead letters", &reading)?.live_every(Duration::from_millis(500)))
    }

    /// Starts a search if there was none, if the queue has changed, or if the last one has the ID `outdated`. Returns
    /// whether a search is due, but pauses.
    pub(super) async fn refresh(
        self: &Arc<Self>,
        app: &App,
        outdated: &str,
    ) -> Result<bool, Failure> {
        if self.progress().is_some() {
            return Ok(false);
        }
        if let Some(last) = self.last().filter(|last| last.id != outdated) {
            let letters = DeadLetters::of(&app.transport()?, &self.queue);
            let has_changed = match (timeout(COUNT_WAIT, letters.count()).await, &last.coverage) {
                (Ok(Err(error)), _) if error.kind() == ErrorKind::NotFound => {
                    return Err(error.into());
                }
                (Ok(Ok(count)), Ok(it)) => it.has_other_reader || count != it.read + it.unread,
                (_, coverage) => coverage.is_err(),
            };
            if !has_changed || app.env().now() < last.pause_ends {
                return Ok(has_changed);
            }
        }
        self.search(app, None).await.map(|()| false)
    }

    /// Starts a search unless one is running, and waits briefly for it.
    pub(super) async fn search(
        self: &Arc<Self>,
        app: &App,
        wanted: Option<Fingerprint>,
    ) -> Result<(), Failure> {
        let (letters, reader, env) = (self.letters(app)?, Arc::clone(self), app.env().clone());
        if std::mem::replace(&mut lock(&self.state).is_searching, true) {
            return Ok(());
        }
        let (done, ended) = tokio::sync::oneshot::channel::<()>();
        app.spawn(on_blocking_pool(async move {
            let _turn = reader.activity.turn.lock().await;
            let repairs = reader.activity.repairs.load(Ordering::Relaxed);
            let (mut index, start) = (Index::new(&reader.text), env.now());
            let add = |dead: &DeadMessage| {
                index.add(dead, wanted);
                wanted.is_some_and(|it| index.messages.contains_key(&it))
            };
            let coverage = letters.search_until(add).await.map_err(Failure::from);
            let factor = if coverage.as_ref().is_ok_and(|it| !it.has_other_reader) {
                PAUSE_FACTOR
            } else {
                0
            };
            let pause_ends = env.now() + MIN_PAUSE.max((env.now() - start) * factor);
            let (id, at) = (env.new_id().to_string(), env.timestamp());
            let mut state = lock(&reader.state);
            let search = Search { id, index, coverage, at, wanted, pause_ends, repairs };
            if search.coverage.as_ref().is_ok_and(|it| it.unneeded > 0) {
                state.lookup = Some(search);
            } else {
                (state.last, state.lookup) = (Some(Arc::new(search)), None);
            }
            (state.progress, state.is_searching) = (None, false);
            drop(done);
        }));
        let _in_time = timeout(SEARCH_WAIT, ended).await;
        Ok(())
    }

    /// Runs a change of the queue, after which the last search is outdated.
    pub(super) async fn repair<T, F: Future<Output = postrider_core::Result<T>>>(
        self: &Arc<Self>,
        app: &App,
        change: impl FnOnce(DeadLetters) -> F,
    ) -> Result<T, Failure> {
        let letters = self.letters(app)?;
        let _turn = self.activity.turn.lock().await;
        let result = change(letters).await;
        self.activity.repairs.fetch_add(1, Ordering::Relaxed);
        let mut state = lock(&self.state);
        (state.last, state.lookup, state.progress) = (None, None, None);
        Ok(result?)
    }

    fn letters(self: &Arc<Self>, app: &App) -> Result<DeadLetters, Failure> {
        let reader = Arc::clone(self);
        let letters = DeadLetters::of(&app.transport()?, &self.queue);
        Ok(letters
            .with_progress(move |read, total| lock(&reader.state).progress = Some((read, total))))
    }
}

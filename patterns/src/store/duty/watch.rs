//! Waits for changes of single items and for new events. All waits of a process share the questions to their store.
//!
//! The regular poll of the [`Board`] asks for the marks of all watches. A wake-up asks early, for those with its topics.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Env, Result, sync::lock};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::DropGuard;

use super::Board;
use crate::{
    background,
    store::{Item, Outlook, OutlookQuery, Pace, Topics, WakeUps, kinds::OUTBOX},
};

/// Under a steady load, early questions are this far apart.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// With many watches, the pauses grow so that the load of the store does not.
const PAUSE_PER_MARK: Duration = Duration::from_micros(100);

/// The marks of a query that are no news to a caller.
pub(crate) type Known = RangeInclusive<u64>;

/// Returns the mark of an item as it was read.
pub(crate) fn known(item: Option<&Item>) -> Known {
    let version = item.map_or(0, |item| item.version);
    version..=version
}

#[derive(Default)]
pub(super) struct Watches(Mutex<State>);

#[derive(Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    last_id: u64,
    /// The task that asks the store while there are entries, with the ID of the entry that has started it.
    task: Option<(u64, DropGuard)>,
    /// Until then, the regular poll leaves the marks out.
    resting_until: Option<Instant>,
}

struct Entry {
    queries: Vec<OutlookQuery>,
    topics: Topics,
    ignores_outages: bool,
    /// Set while the caller waits.
    known: Option<Vec<Known>>,
    /// The last answer that the caller has not compared yet. An unknown mark is `None`.
    marks: Option<Vec<Option<u64>>>,
    woken: Arc<Notify>,
}

impl Entry {
    fn has_news(&self) -> bool {
        let (Some(known), Some(marks)) = (&self.known, &self.marks) else { return false };
        known.iter().zip(marks).any(|(known, mark)| mark.is_none_or(|it| !known.contains(&it)))
    }
}

/// The marks that one call of the store is asked for.
#[derive(Default)]
pub(super) struct Questions {
    /// Without repeats.
    pub(super) queries: Vec<OutlookQuery>,
    /// The ID of each entry, with the places of its queries.
    entries: Vec<(u64, Vec<usize>)>,
}

impl Questions {
    fn pause(&self) -> Duration {
        PAUSE_PER_MARK * u32::try_from(self.queries.len()).unwrap_or(u32::MAX)
    }
}

impl Watches {
    fn questions(&self, is_asked: impl Fn(&Entry) -> bool) -> Questions {
        let state = lock(&self.0);
        let mut questions = Questions::default();
        let mut known = BTreeMap::new();
        for (id, entry) in state.entries.iter().filter(|(_, entry)| is_asked(entry)) {
            let mut places = Vec::new();
            for query in &entry.queries {
                places.push(*known.entry(query).or_insert_with(|| {
                    questions.queries.push(query.clone());
                    questions.queries.len() - 1
                }));
            }
            questions.entries.push((*id, places));
        }
        questions
    }

    /// Returns those of the regular poll.
    pub(super) fn regular_questions(&self) -> Questions {
        let now = Env::system().now();
        if lock(&self.0).resting_until.is_some_and(|end| now < end) {
            return Questions::default();
        }
        let questions = self.questions(|_| true);
        lock(&self.0).resting_until = Some(now + questions.pause());
        questions
    }

    /// The answers begin with those to `questions`.
    pub(super) fn answer(&self, questions: Questions, answers: &Result<Vec<Outlook>>) {
        let is_outage = answers.as_ref().is_err_and(postrider_core::Error::is_retryable);
        let answers = answers.as_deref().unwrap_or_default();
        let mut state = lock(&self.0);
        for (id, places) in questions.entries {
            let Some(entry) = state.entries.get_mut(&id) else { continue };
            if !(is_outage && entry.ignores_outages) {
                entry.marks = Some(places.iter().map(|it| answers.get(*it)?.mark).collect());
            }
            if entry.has_news() {
                entry.woken.notify_one();
            }
        }
    }
}

/// A wait for changes. Create it before the first read, so that it misses no wake-up.
pub(crate) struct Watch {
    board: Arc<Board>,
    id: u64,
    woken: Arc<Notify>,
}

impl Board {
    /// Watches the marks of these queries. A wake-up about one of the `topics` asks for them early.
    pub(crate) fn watch(self: &Arc<Self>, queries: Vec<OutlookQuery>, topics: Topics) -> Watch {
        let woken = Arc::<Notify>::default();
        let mut state = lock(&self.watches.0);
        state.last_id += 1;
        let id = state.last_id;
        let entry = Entry {
            queries,
            topics,
            ignores_outages: false,
            known: None,
            marks: None,
            woken: Arc::clone(&woken),
        };
        state.entries.insert(id, entry);
        drop(state);
        self.start_asking(id);
        Watch { board: Arc::clone(self), id, woken }
    }

    /// Watches single items, each with its kind and its key.
    pub(crate) fn watch_items(self: &Arc<Self>, items: &[(&str, &str)]) -> Watch {
        let queries = items.iter().map(|(kind, key)| OutlookQuery::item(*kind, *key));
        let topics = items.iter().fold(Topics::default(), |all, it| all | Topics::items(it.0));
        self.watch(queries.collect(), topics)
    }

    /// Returns false if the task runs already.
    fn start_asking(self: &Arc<Self>, id: u64) -> bool {
        if lock(&self.watches.0).task.is_some() {
            return false;
        }
        let asker = Asker { board: Arc::clone(self), id };
        // Without the lock, because a runtime that has ended drops the task at once.
        let task = background::spawn(asker.run(self.store().subscribe(Topics::ALL)));
        let _other = lock(&self.watches.0).task.replace((id, task));
        true
    }
}

impl Watch {
    /// Keeps an outage of the store from ending a wait.
    pub(crate) fn ignoring_outages(self) -> Self {
        self.with_entry(|entry| entry.ignores_outages = true);
        self
    }

    fn with_entry<T>(&self, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        lock(&self.board.watches.0).entries.get_mut(&self.id).map(change)
    }

    /// Waits until the mark of a query may be outside of its range, or is unknown after an error. Cancellation safe.
    pub(crate) async fn changed(&self, known: impl Into<Vec<Known>>) {
        let known = known.into();
        self.with_entry(|entry| entry.known = Some(known));
        let take_news = |entry: &mut Entry| {
            let has_news = entry.has_news();
            entry.marks = None;
            entry.known.take_if(|_| has_news).is_some()
        };
        while self.with_entry(take_news) == Some(false) && !self.board.start_asking(self.id) {
            self.woken.notified().await;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = lock(&self.board.watches.0);
        state.entries.remove(&self.id);
        if state.entries.is_empty() {
            state.task = None;
        }
    }
}

struct Asker {
    board: Arc<Board>,
    id: u64,
}

impl Asker {
    async fn run(self, mut wake_ups: WakeUps) {
        let Self { board, .. } = &self;
        let early = async {
            let mut pace = Pace::default();
            loop {
                let topics = wake_ups.next().await;
                let questions = board.watches.questions(|entry| entry.topics.meets(topics));
                if questions.queries.is_empty() {
                    continue;
                }
                let pause = pace.delay(MIN_PAUSE + questions.pause());
                let answers = board.store().outlook(&questions.queries).await;
                board.watches.answer(questions, &answers);
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
        };
        let regular = async {
            let next_poll = || Env::system().deadline(board.store().poll_interval(OUTBOX));
            let mut valid_until = None;
            while board.is_polled() {
                sleep_until(valid_until.unwrap_or_else(next_poll)).await;
                valid_until = board.outlook(&OutlookQuery::new(OUTBOX)).await.1;
            }
        };
        tokio::join!(early, regular);
    }
}

/// If the runtime of the task has ended, a watch in another one starts it again.
impl Drop for Asker {
    fn drop(&mut self) {
        let mut state = lock(&self.board.watches.0);
        if state.task.take_if(|(id, _)| *id == self.id).is_some() {
            state.entries.values().for_each(|entry| entry.woken.notify_one());
        }
    }
}

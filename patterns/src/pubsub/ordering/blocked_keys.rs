//! The blocked keys of a partition.
//!
//! Only the dead letters of the partition record them. They are read after each start and lost connection.
//!
//! The consumer of the partition drains its keys. Redriven messages would arrive behind new ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::{DeliveryInfo, Envelope, ErrorKind, Escaped, HeaderValue, Result};
use tokio::{
    sync::{MappedMutexGuard, Mutex, MutexGuard, Notify},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    drain_requests::DrainRequests,
    letters::{self, FULL_PAUSE, RETRY_PAUSE, WINDOW},
};
use crate::{
    consumer::{DeadLetterWriter, Obstacles},
    dead_letters::{
        DeadLetterFilter, DeadLetters, DeadMessage, MAX_BLOCKING_LETTERS, is_drain_request,
    },
    error::HandlerError,
    message::{headers, parked::PARKED_NUMBER},
};

/// Dead letters that are missing longer were deleted, unless another reader holds them.
const MAX_MISSING_TIME: Duration = Duration::from_secs(30);

/// How long held dead letters take to return to their queue after a lost connection.
const MAX_RETURN_TIME: Duration = Duration::from_secs(2);

/// What happens to a key after one of its events is dead-lettered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum KeyFailure {
    /// The later events of the key are dead-lettered behind it, until the key is
    /// [drained](crate::EventBus::drain_key).
    #[default]
    BlockKey,
    /// The later events of the key are handled.
    SkipAhead,
}

pub(crate) struct BlockedKeys {
    dead_letters: DeadLetters,
    writer: DeadLetterWriter,
    obstacles: Obstacles,
    policy: KeyFailure,
    delivery_limit: u32,
    /// `None` until the dead letters were read.
    state: Mutex<Option<State>>,
    expected: AtomicU64,
    draining: Mutex<()>,
    searching: Mutex<Option<Instant>>,
    removed: Notify,
    pub(super) requests: DrainRequests,
}

/// What a drain removes for one key.
pub(super) struct Handled {
    pub(super) letters: Vec<DeadMessage>,
    /// Whether the requests among the dead letters are answered.
    pub(super) ends_requests: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Includes those being stored.
    dead_letters: u64,
    keys: HashMap<String, BlockedKey>,
}

#[derive(Debug, Clone, Copy, Default)]
struct BlockedKey {
    stored: usize,
    storing: usize,
    next_number: i64,
}

impl BlockedKey {
    const fn is_empty(self) -> bool {
        self.stored + self.storing == 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reservation {
    Number(i64),
    NotBlocked,
    Full,
}

fn number_of(letter: &DeadMessage) -> i64 {
    let header = |name| letter.message().headers.get(name);
    let number = header(headers::BLOCKED_NUMBER).or_else(|| header(PARKED_NUMBER));
    number.and_then(HeaderValue::as_int).unwrap_or(0)
}

impl BlockedKeys {
    pub(crate) fn new(
        dead_letters: DeadLetters,
        writer: DeadLetterWriter,
        obstacles: Obstacles,
        policy: KeyFailure,
        delivery_limit: u32,
    ) -> Self {
        Self {
            dead_letters: dead_letters.with_window(WINDOW),
            writer,
            obstacles,
            policy,
            delivery_limit,
            state: Mutex::default(),
            expected: AtomicU64::new(0),
            draining: Mutex::default(),
            searching: Mutex::default(),
            removed: Notify::new(),
            requests: DrainRequests::default(),
        }
    }

    /// Whether the broker would dead-letter the message at the next failure. It would not block the
    /// key.
    pub(super) const fn is_last_attempt(&self, info: &DeliveryInfo) -> bool {
        info.failures >= self.delivery_limit
    }

    /// Another instance may have consumed the partition.
    pub(super) async fn reset(&self) {
        if let Some(state) = self.state.lock().await.take() {
            self.expected.store(state.dead_letters, Ordering::Relaxed);
        }
    }

    /// Reserves a number for [`store`](Self::store), or with `only_if_blocked` only if the key is
    /// blocked. Cancellation safe.
    pub(super) async fn reserve(&self, key: Option<&str>, only_if_blocked: bool) -> Reservation {
        if self.policy == KeyFailure::SkipAhead {
            return if only_if_blocked { Reservation::NotBlocked } else { Reservation::Number(0) };
        }
        let is_free =
            |state: &State| only_if_blocked && key.is_some_and(|key| !state.keys.contains_key(key));
        if is_free(&*self.state().await) {
            return Reservation::NotBlocked;
        }
        if !self.has_room().await {
            return Reservation::Full;
        }
        let mut state = self.state().await;
        // The key may have been drained since.
        if is_free(&state) {
            return Reservation::NotBlocked;
        }
        state.dead_letters += 1;
        let Some(key) = key else { return Reservation::Number(0) };
        let blocked = state.keys.entry(key.to_owned()).or_default();
        let number = blocked.next_number;
        blocked.next_number = number.saturating_add(1);
        blocked.storing += 1;
        Reservation::Number(number)
    }

    async fn has_room(&self) -> bool {
        if self.state().await.dead_letters < MAX_BLOCKING_LETTERS {
            return true;
        }
        // The count does not include dead letters that are being read.
        let (Ok(_draining), Ok(_searching)) = (self.draining.try_lock(), self.searching.try_lock())
        else {
            return false;
        };
        let count = match self.dead_letters.count().await {
            Ok(count) => count,
            // The queue is declared again with the next dead letter.
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(_unknown) => return false,
        };
        let mut state = self.state().await;
        let storing: usize = state.keys.values().map(|blocked| blocked.storing).sum();
        state.dead_letters = count + storing as u64;
        state.dead_letters < MAX_BLOCKING_LETTERS
    }

    /// Returns keys to drain to make room, unless the last search is too recent. Another search waits for the guard.
    ///
    /// The requests are also among the dead letters, because a full partition receives no messages.
    pub(super) async fn find_drain_requests(
        &self,
    ) -> Option<(BTreeSet<String>, MutexGuard<'_, Option<Instant>>)> {
        let mut last_search = self.searching.try_lock().ok()?;
        if self.state().await.dead_letters < MAX_BLOCKING_LETTERS {
            return Some((BTreeSet::new(), last_search));
        }
        let now = self.dead_letters.now();
        if last_search.is_some_and(|last| now < last + FULL_PAUSE) {
            return None;
        }
        *last_search = Some(now);
        let queue = self.dead_letters.queue();
        tracing::error!(
            queue,
            "too many dead letters; failed messages wait until some are removed"
        );
        let is_request = |letter: &DeadMessage| is_drain_request(letter.message());
        let requests = self.list(&DeadLetterFilter::all().matching(is_request)).await;
        let keys = requests.iter().filter_map(|request| request.message().key.clone());
        let keys: BTreeSet<_> = keys.map(String::from).collect();
        (!keys.is_empty()).then_some((keys, last_search))
    }

    /// Waits until dead letters are removed, for a limited time.
    pub(super) fn removed(&self) -> impl Future<Output = ()> {
        let removed = self.removed.notified();
        async move {
            let _in_time = timeout(FULL_PAUSE, removed).await;
        }
    }

    /// Stores a dead letter as [`DeadLetterWriter::store`]. It blocks its key.
    pub(super) async fn store(
        &self,
        (number, key): (i64, Option<&str>),
        envelope: &Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
        halt: &CancellationToken,
    ) -> Result<()> {
        let writer = self.writer.until(halt);
        if self.policy == KeyFailure::SkipAhead {
            return writer.store(envelope, info, error).await;
        }
        let stored = match key {
            Some(key) => writer.store_blocking(envelope, info, error, (key, number)).await,
            None => writer.store(envelope, info, error).await,
        };
        let mut state = self.state().await;
        if stored.is_err() {
            state.dead_letters = state.dead_letters.saturating_sub(1);
        }
        if let Some(key) = key
            && let Some(blocked) = state.keys.get_mut(key)
        {
            blocked.storing = blocked.storing.saturating_sub(1);
            blocked.stored += usize::from(stored.is_ok());
            if blocked.is_empty() {
                state.keys.remove(key);
            }
        }
        stored
    }

    pub(super) async fn lock_drain(&self) -> MutexGuard<'_, ()> {
        self.draining.lock().await
    }

    /// Returns the dead letters of some of the keys, each in order, and whether they are complete. Keys whose dead letters are
    /// missing are left out, unless that lasts.
    pub(super) async fn dead_letters_of(
        &self,
        keys: &BTreeSet<String>,
    ) -> BTreeMap<String, (Vec<DeadMessage>, bool)> {
        let (expected, mut waited) = (self.stored(keys).await, Duration::ZERO);
        loop {
            let is_late = waited >= MAX_MISSING_TIME;
            let mut letters = self.by_key(keys, is_late).await;
            let mut found = BTreeMap::new();
            for (key, expected) in &expected {
                let mut letters = letters.remove(key).unwrap_or_default();
                let is_complete = letters.len() >= *expected;
                if is_complete || is_late {
                    letters.sort_by_key(number_of);
                    found.insert(key.clone(), (letters, is_complete));
                }
            }
            if !found.is_empty() || is_late {
                return found;
            }
            sleep(RETRY_PAUSE).await;
            waited += RETRY_PAUSE;
        }
    }

    /// Returns whether the dead letters were complete. Fails if the transport was closed.
    pub(super) async fn remove(&self, handled: BTreeMap<String, Handled>) -> Result<bool> {
        let id = |letter: &DeadMessage| (number_of(letter), letter.message().message_id.clone());
        let ids_of =
            |it: &Handled| (it.letters.iter().map(id).collect::<HashSet<_>>(), it.ends_requests);
        let ids: HashMap<_, _> =
            handled.iter().map(|(key, it)| (key.clone(), ids_of(it))).collect();
        let (ids, queue) = (Arc::new(ids), self.dead_letters.source_queue().to_owned());
        let total = handled.values().map(|it| it.letters.len() as u64).sum();
        let known = Arc::clone(&ids);
        let is_handled = move |letter: &DeadMessage| {
            let of_key = letter.blocked_key(&queue).and_then(|key| known.get(key));
            of_key.is_some_and(|(ids, _)| ids.contains(&id(letter)))
        };
        let requests = Arc::new(AtomicU64::new(0));
        let (counter, is_selected) = (Arc::clone(&requests), is_handled.clone());
        let filter = DeadLetterFilter::all().matching(move |letter| {
            let message = letter.message();
            if is_drain_request(message) {
                let of_key = message.key.as_deref().and_then(|key| ids.get(key));
                let matches = of_key.is_some_and(|(_, ends_requests)| *ends_requests);
                counter.fetch_add(matches.into(), Ordering::Relaxed);
                return matches;
            }
            is_selected(letter)
        });
        let (mut removed, mut waited) = (0, Duration::ZERO);
        let is_complete = loop {
            match self.dead_letters.remove_handled(&filter).await {
                Ok(report) => {
                    removed += report.done.saturating_sub(requests.swap(0, Ordering::Relaxed));
                    if removed >= total {
                        break true;
                    }
                    // Those that stayed would be handled again after later events.
                    if waited >= MAX_MISSING_TIME && self.list_all(&is_handled).await.is_empty() {
                        break false;
                    }
                }
                // The queue was deleted with its dead letters.
                Err(error) if error.kind() == ErrorKind::NotFound => break true,
                Err(error) if !error.is_retryable() && error.kind() != ErrorKind::TimedOut => {
                    return Err(error);
                }
                Err(error) => {
                    requests.store(0, Ordering::Relaxed);
                    tracing::warn!(error = %Escaped(&error), "handled dead letters not removed yet");
                }
            }
            sleep(RETRY_PAUSE).await;
            waited += RETRY_PAUSE;
        };
        let mut state = self.state().await;
        state.dead_letters = state.dead_letters.saturating_sub(total);
        for (key, Handled { letters, .. }) in &handled {
            if let Some(blocked) = state.keys.get_mut(key) {
                blocked.stored = blocked.stored.saturating_sub(letters.len());
            }
        }
        drop(state);
        self.removed.notify_waiters();
        Ok(is_complete)
    }

    /// Does nothing if the key has dead letters.
    pub(super) async fn unblock(&self, key: &str) -> bool {
        let mut state = self.state().await;
        let is_free = state.keys.get(key).is_none_or(|blocked| blocked.is_empty());
        if is_free {
            state.keys.remove(key);
        }
        is_free
    }

    pub(super) async fn recount(&self, keys: &BTreeSet<String>) {
        let (expected, found) = (self.stored(keys).await, self.by_key(keys, true).await);
        let mut state = self.state().await;
        for (key, expected) in expected {
            let missing = expected.saturating_sub(found.get(&key).map_or(0, Vec::len));
            // Others may have been stored since.
            state.keys.entry(key).and_modify(|it| it.stored = it.stored.saturating_sub(missing));
        }
    }

    async fn stored(&self, keys: &BTreeSet<String>) -> BTreeMap<String, usize> {
        let state = self.state().await;
        keys.iter()
            .map(|key| (key.clone(), state.keys.get(key).map_or(0, |it| it.stored)))
            .collect()
    }

    /// With `waits`, it includes the dead letters that other readers hold now.
    async fn by_key(
        &self,
        keys: &BTreeSet<String>,
        waits: bool,
    ) -> HashMap<String, Vec<DeadMessage>> {
        let letters = match waits {
            true => self.list_all(|_| true).await,
            false => self.list(&DeadLetterFilter::all()).await,
        };
        let mut by_key = HashMap::<_, Vec<_>>::new();
        for letter in letters {
            if let Some(key) =
                letter.blocked_key(self.dead_letters.source_queue()).and_then(|key| keys.get(key))
            {
                by_key.entry(key.clone()).or_default().push(letter);
            }
        }
        by_key
    }

    async fn state(&self) -> MappedMutexGuard<'_, State> {
        let mut state = self.state.lock().await;
        if state.is_none() {
            *state = Some(self.load().await);
        }
        MutexGuard::map(state, Option::get_or_insert_default)
    }

    async fn load(&self) -> State {
        let expected = self.expected.load(Ordering::Relaxed);
        let mut waited = Duration::ZERO;
        while expected > 0 && waited < MAX_RETURN_TIME {
            match self.dead_letters.count().await {
                Ok(count) if count >= expected => break,
                Err(error) if error.kind() == ErrorKind::NotFound => break,
                _fewer_or_unknown => {}
            }
            sleep(MAX_RETURN_TIME / 20).await;
            waited += MAX_RETURN_TIME / 20;
        }
        if let Ok(count) = self.dead_letters.count().await {
            // If this future is dropped, they have to return, too.
            self.expected.fetch_max(count, Ordering::Relaxed);
        }
        let letters = self.list_all(|_| true).await;
        self.expected.store(0, Ordering::Relaxed);
        let mut state = State { dead_letters: letters.len() as u64, keys: HashMap::new() };
        for letter in &letters {
            if let Some(key) = letter.blocked_key(self.dead_letters.source_queue()) {
                let blocked = state.keys.entry(key.to_owned()).or_default();
                blocked.stored += 1;
                blocked.next_number = number_of(letter).saturating_add(1).max(blocked.next_number);
            }
        }
        state
    }

    async fn list_all(&self, wanted: impl Fn(&DeadMessage) -> bool) -> Vec<DeadMessage> {
        letters::list_all(&self.dead_letters, &self.obstacles, wanted).await
    }

    async fn list(&self, filter: &DeadLetterFilter) -> Vec<DeadMessage> {
        letters::list(&self.dead_letters, filter).await
    }
}

use std::{
    any::{Any, TypeId},
    fmt,
    future::pending,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use moka::sync::Cache;
use postrider_core::{Env, Result};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep_until},
};
use tokio_util::sync::DropGuard;

use super::changes::StreamChanges;
use crate::{
    background::{
        self,
        key_scope::{ERASURE_DELAY, KeyScope},
        query_scope,
    },
    codec::exact::exact_bytes,
    consumer::Context,
    error::{ErrorClass, HandlerError},
    rpc::Request,
    store::Store,
};

const MAX_ANSWERS: u64 = 10_000;

/// Stores the answers to queries until an event changes them, for 5 minutes at most. Clones share the answers.
///
/// Each answer depends on streams of events. After an event in one of them, the next query loads the answer again.
/// Concurrent queries for the same answer wait for one load. Errors are not stored.
///
/// Each query first looks for new events, so its answer includes all earlier commits of any process. Concurrent queries share
/// that read. If it fails or takes 2 seconds, the stored answers stay in use. All answers are loaded again after an entity was
/// erased, after a projection was rebuilt, after the store was unavailable, and after it has lost events in a failover.
///
/// An answer whose load has unsealed a value is kept for a minute at most, so that the erasure of its subject reaches it.
///
/// An answer is not stored if one of its streams has changed during its load.
///
/// # Example
///
/// ```
/// use std::sync::Arc;
/// use postrider::{QueryCache, Request, Store, store::InMemoryStore};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct GetName { user_id: String }
///
/// impl Request for GetName {
///     const METHOD: &'static str = "get_name";
///     type Reply = String;
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
/// let cache = QueryCache::new(&store).await?;
/// let query = GetName { user_id: "7".into() };
/// for _ in 0..2 {
///     // Runs once, until there is an event in the stream `user/7`.
///     let load = |_| async { Ok("Ann".to_owned()) };
///     assert_eq!(cache.get(&query, ["user/7"], load).await.unwrap(), "Ann");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct QueryCache {
    answers: Cache<Key, Arc<Answer>>,
    max_age: Duration,
    allows_stale: bool,
    env: Env,
    changes: Arc<StreamChanges>,
    _follower: Arc<DropGuard>,
}

/// The type of a query, and its encoded parameters.
type Key = (TypeId, Vec<u8>);

type Loaded = Result<Arc<dyn Any + Send + Sync>, HandlerError>;

struct Answer {
    /// Empty while the answer is being loaded.
    loaded: OnceCell<Loaded>,
    since: Instant,
    /// The [generation](StreamChanges::generation) that `position` belongs to.
    generation: u64,
    /// The answer includes all events up to this position.
    position: u64,
    /// The [slots](StreamChanges::slot) of the streams that it depends on.
    slots: Box<[usize]>,
    keys: KeyScope,
    /// Set if the load has unsealed a value. The task removes the answer from memory.
    expiry: OnceLock<DropGuard>,
}

impl Answer {
    fn reply<R: Clone + 'static>(&self, loaded: &Loaded) -> Result<R, HandlerError> {
        // The caller may be the load of another answer.
        if let Some(caller) = self.expiry.get().and_then(|_| KeyScope::current()) {
            caller.set_unsealed();
        }
        let reply = loaded.as_ref().map_err(HandlerError::clone)?;
        let reply = reply.downcast_ref::<R>().cloned();
        reply.ok_or_else(|| HandlerError::internal("the cached answer has another type"))
    }

    /// Whether it contains an unsealed value whose key is too old for the caller.
    fn has_old_key(&self, now: Instant) -> bool {
        self.expiry.get().is_some()
            && (now >= self.since + ERASURE_DELAY
                || KeyScope::current().is_some_and(|caller| caller.began() > self.keys.began()))
    }
}

impl QueryCache {
    /// Creates a cache for queries that depend on the events in `store`. It has at most 10,000 answers.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn new(store: &Arc<dyn Store>) -> Result<Self> {
        let (changes, follower) = StreamChanges::follow(store).await?;
        Ok(Self {
            answers: Cache::new(MAX_ANSWERS),
            max_age: Duration::from_secs(5 * 60),
            allows_stale: false,
            env: Env::system(),
            changes,
            _follower: Arc::new(follower),
        })
    }

    /// Sets the time after which an answer is loaded again without an event. Default: 5 minutes.
    #[must_use]
    pub const fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = age;
        self
    }

    /// Returns stored answers without reading the store. An answer may then lack a commit of this process for some
    /// milliseconds, or for [`Store::poll_interval`] if its wake-up is lost. Default: each query reads the store, and fails while that is unavailable.
    #[must_use]
    pub const fn allow_stale(mut self) -> Self {
        self.allows_stale = true;
        self
    }

    /// Returns the stored answer to a query, or loads it. Cancellation safe.
    ///
    /// `streams` are the streams that the answer depends on, for example `user/7`. The name `user/` stands for all
    /// streams that begin with it.
    ///
    /// `load` receives the position of an event. The answer must include all events up to it. This is the case for
    /// views that are written together with the events. For others, wait with `View::at_least`.
    ///
    /// # Errors
    ///
    /// The error of `load`. Queries that have waited for this load receive the same error, unless it is about the deadline of the
    /// first one. In the handler of a query, that wait ends at the caller's deadline.
    pub async fn get<Q, S, F, Fut>(
        &self,
        query: &Q,
        streams: S,
        load: F,
    ) -> Result<Q::Reply, HandlerError>
    where
        Q: Request<Reply: Clone + Sync>,
        S: IntoIterator<Item: AsRef<str>>,
        F: FnOnce(u64) -> Fut,
        Fut: Future<Output = Result<Q::Reply, HandlerError>>,
    {
        self.answer(query, streams, load).await.map(|(reply, _is_stored)| reply)
    }

    /// As [`get`](Self::get), for the handler of a [query server](crate::RpcServer::queries). The reply then shows
    /// whether the answer was stored.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn get_in<Q, S, F, Fut>(
        &self,
        context: &Context,
        query: &Q,
        streams: S,
        load: F,
    ) -> Result<Q::Reply, HandlerError>
    where
        Q: Request<Reply: Clone + Sync>,
        S: IntoIterator<Item: AsRef<str>>,
        F: FnOnce(u64) -> Fut,
        Fut: Future<Output = Result<Q::Reply, HandlerError>>,
    {
        let (reply, is_stored) = self.answer(query, streams, load).await?;
        if is_stored {
            context.set_cached();
        }
        Ok(reply)
    }

    async fn answer<Q, S, F, Fut>(
        &self,
        query: &Q,
        streams: S,
        load: F,
    ) -> Result<(Q::Reply, bool), HandlerError>
    where
        Q: Request<Reply: Clone + Sync>,
        S: IntoIterator<Item: AsRef<str>>,
        F: FnOnce(u64) -> Fut,
        Fut: Future<Output = Result<Q::Reply, HandlerError>>,
    {
        let key = (TypeId::of::<Q>(), exact_bytes(query)?);
        if !self.allows_stale {
            tokio::select! {
                biased;
                caught_up = self.changes.catch_up() => caught_up?,
                error = query_scope::deadline_passed("the store has not answered before the deadline") => return Err(error.into()),
            }
        }
        let now = self.env.now();
        if let Some(answer) = self.answers.get(&key).filter(|answer| self.is_current(answer, now))
            && let Some(loaded) = answer.loaded.get()
        {
            return Ok((answer.reply(loaded)?, true));
        }
        let new = || Answer {
            loaded: OnceCell::new(),
            since: now,
            // Before the position, which a new generation may lower.
            generation: self.changes.generation(),
            position: self.changes.position(),
            slots: streams.into_iter().map(|name| StreamChanges::slot(name.as_ref())).collect(),
            keys: KeyScope::begin(),
            expiry: OnceLock::new(),
        };
        let entry = self.answers.entry_by_ref(&key);
        let entry = entry.or_insert_with_if(|| Arc::new(new()), |old| !self.is_current(old, now));
        let answer = entry.into_value();
        let is_loading = AtomicBool::new(false);
        let load = async {
            is_loading.store(true, Relaxed);
            let reply = match answer.keys.run(async { load(answer.position).await }).await {
                Ok(reply) => reply,
                // The next query may have more time.
                Err(error) if error.class() == ErrorClass::DeadlineExceeded => return Err(error),
                Err(error) => return Ok(Err(error)),
            };
            if answer.keys.has_unsealed() {
                answer.expiry.get_or_init(|| self.remove_at(key, answer.since + ERASURE_DELAY));
            }
            Ok(Ok(Arc::new(reply) as Arc<dyn Any + Send + Sync>))
        };
        let gives_up = async {
            let error = query_scope::deadline_passed(
                "another query has not loaded the answer before the deadline",
            )
            .await;
            // Its own load goes on, for later queries.
            if is_loading.load(Relaxed) { pending().await } else { error }
        };
        let loaded = tokio::select! {
            biased;
            loaded = answer.loaded.get_or_try_init(|| load) => loaded?,
            error = gives_up => return Err(error.into()),
        };
        Ok((answer.reply(loaded)?, !is_loading.load(Relaxed)))
    }

    fn remove_at(&self, key: Key, time: Instant) -> DropGuard {
        let answers = self.answers.clone();
        background::spawn(async move {
            sleep_until(time).await;
            answers.invalidate(&key);
            answers.run_pending_tasks();
        })
    }

    fn is_current(&self, answer: &Answer, now: Instant) -> bool {
        let is_failed = matches!(answer.loaded.get(), Some(Err(_)));
        !is_failed
            && !answer.has_old_key(now)
            && answer.generation == self.changes.generation()
            && now.duration_since(answer.since) < self.max_age
            && !self.changes.is_changed_after(answer.position, &answer.slots)
    }
}

impl fmt::Debug for QueryCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueryCache").field("max_age", &self.max_age).finish_non_exhaustive()
    }
}

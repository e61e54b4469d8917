use std::{fmt, sync::Arc};

use postrider_core::{Error, ErrorKind, Result, sync::lock};

use super::{
    EventOf, StoredRow, ViewRow, definition,
    local::{Local, Marks},
    projection_name,
};
use crate::{
    background::query_scope,
    consumer::{Context, catch_panic},
    event_sourcing::{
        Aggregate, Page, Projection, Recorded, View,
        projection::{Checkpoint, batch},
        recorded::{Decoder, LoadError},
        repository::PAGE,
    },
    store::{EventQuery, Item, ItemQuery, Store, kinds::LAST_REBUILD},
    version::Tolerance,
};

/// Reads the rows `R`. `Postrider::rows` returns it. Clones are cheap.
///
/// Each read includes all events that were stored before it, so it includes the caller's own commands. For that, lists and
/// shared rows wait until the projection has [caught up](Self::caught_up). They are never incomplete, even during a rebuild.
///
/// All methods are cancellation safe. Reads fail with [`ErrorKind::Mismatch`] if the stored rows have other fields than `R`.
pub struct Rows<R: ViewRow> {
    name: Arc<str>,
    pub(super) store: Arc<dyn Store>,
    pub(super) view: View<StoredRow<R>>,
    cause: Option<Context>,
}

struct Progress {
    position: u64,
    /// It changes with each rebuild.
    rebuild: Option<Item>,
}

struct Folded<R> {
    row: Option<R>,
    has_ignored: bool,
    /// The position of the first event that was applied.
    first_applied: Option<u64>,
}

/// The position of an event that cannot be applied to a row, and the cause.
struct Obstacle(u64, Error);

impl<R: ViewRow> Rows<R> {
    /// Creates a reader of the rows in `store`. Prefer `Postrider::rows`.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        let name = projection_name::<R>();
        Self {
            view: View::exact(&name, store),
            name: name.into(),
            store: Arc::clone(store),
            cause: None,
        }
    }

    /// For `Postrider::rows`: ends the waits at the deadline of this message.
    #[doc(hidden)]
    #[must_use]
    pub fn within(self, cause: Option<Context>) -> Self {
        Self { cause, ..self }
    }

    /// Returns the name of the projection, for its [status](Projection::status) or a [rebuild](Projection::rebuild).
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the row with this key, or `None` if there is none.
    ///
    /// For the row of an entity, it does not wait for the projection. It applies the newer events itself.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if the row or a newer event cannot be decoded, or if [`ViewRow::project`] panics
    /// - for a shared row, those of [`caught_up`](Self::caught_up)
    /// - the errors of the store
    pub async fn get(&self, key: &str) -> Result<Option<R>> {
        if R::KEY.is_shared() {
            return Ok(self.complete(|| self.view.get(key)).await?.map(|stored| stored.row));
        }
        let (mut before, ()) = tokio::try_join!(self.progress(), self.check_definition())?;
        loop {
            let folded = match self.fold(key, before.position).await? {
                Ok(Folded { row, has_ignored: false, .. }) => return Ok(row),
                folded => folded,
            };
            let after = self.progress().await?;
            match folded {
                // Otherwise a rebuild, or an event that was applied here too, may have deleted the row that had the ignored events.
                Ok(Folded { row, first_applied, .. })
                    if after.rebuild == before.rebuild
                        && (before.position..first_applied.unwrap_or(u64::MAX))
                            .contains(&after.position) =>
                {
                    return Ok(row);
                }
                Err(Obstacle(position, error)) if after.position < position => {
                    query_scope::leave_to_others(&error);
                    return Err(error);
                }
                _ => before = after,
            }
        }
    }

    async fn progress(&self) -> Result<Progress> {
        let store = &*self.store;
        let (checkpoint, rebuild) =
            tokio::try_join!(Checkpoint::read(store, &self.name), store.item(LAST_REBUILD, ""))?;
        Ok(Progress { position: checkpoint.position, rebuild })
    }

    /// A process that only reads would otherwise decode old rows as a changed type.
    async fn check_definition(&self) -> Result<()> {
        let checked = definition::<R>()?.check(&*self.store, &self.name).await;
        checked.map(drop)
    }

    /// Applies the events that the stored row of an entity lacks. It ignores those up to the checkpoint `passed`: they have deleted
    /// the row, or an operator has skipped them.
    async fn fold(&self, id: &str, passed: u64) -> Result<Result<Folded<R>, Obstacle>> {
        let stream = R::Entity::stream(id);
        let query = EventQuery::stream(&*stream, PAGE).limited();
        let events_after =
            async |version| self.store.events(&query.clone().with_after(version)).await;
        let mut row = None;
        let mut page = Vec::new();
        if let Some(StoredRow { row: stored, after: Some((version, event_id)) }) =
            self.view.get(id).await?
        {
            page = events_after(version.saturating_sub(1)).await?;
            row = page.first().is_some_and(|event| event.id == event_id).then_some(stored);
        }
        let mut known = usize::from(row.is_some());
        if row.is_none() {
            page = events_after(0).await?;
        }
        let mut has_ignored = false;
        let mut first_applied = None;
        let strict = Arc::new(Tolerance::default());
        let mut decoder = Decoder::new(&*self.store, &strict);
        loop {
            let last = page.last().filter(|_| query.is_full(&page)).map(|event| event.version);
            for event in page.into_iter().skip(known) {
                let position = event.position;
                if position <= passed {
                    has_ignored = true;
                    continue;
                }
                first_applied.get_or_insert(position);
                let applied = match decoder.decode(&event).await {
                    Ok(decoded) => {
                        self.apply(row, Recorded { event: decoded, stored: event }).await
                    }
                    Err(LoadError::Undecodable(error)) => Err(error),
                    Err(LoadError::Store(error)) => return Err(error),
                };
                match applied {
                    Ok(next) => row = next,
                    Err(error) => return Ok(Err(Obstacle(position, error))),
                }
            }
            let Some(last) = last else {
                return Ok(Ok(Folded { row, has_ignored, first_applied }));
            };
            page = events_after(last).await?;
            known = 0;
        }
    }

    async fn apply(&self, row: Option<R>, event: EventOf<R>) -> Result<Option<R>> {
        catch_panic(async { Ok(R::project(row, &event)) }).await.map_err(|panic| {
            let error = Error::new(
                ErrorKind::Invalid,
                "load",
                format!("the row cannot be computed: {}", panic.message()),
            );
            error
                .with_context("projection", &*self.name)
                .with_context("position", event.position.to_string())
        })
    }

    /// Returns a page of the rows with their keys, in the order of the keys. The first page has the number 1.
    ///
    /// Its time grows with the number of rows. To read many, use [`list`](Self::list).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `page` is 0, and the errors of [`list`](Self::list).
    pub async fn page(&self, page: u64, page_size: u64) -> Result<Page<(String, R)>> {
        let query = self.view.page_query(page, page_size)?;
        let read =
            || async { tokio::try_join!(self.read(&query), self.store.count_items(&query.kind)) };
        let (items, total) = self.complete(read).await?;
        Ok(Page { items, page, page_size, total })
    }

    /// Returns at most `max` rows with their keys, from the first key that sorts after `after`. Pass `""` for the first rows, and
    /// then the last key that you have received.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `max` is 0 or above 1,000, or if a row cannot be decoded. Also the errors of
    /// [`caught_up`](Self::caught_up).
    pub async fn list(&self, after: &str, max: u64) -> Result<Vec<(String, R)>> {
        let query = self.view.page_query(1, max)?.with_after(after);
        self.complete(|| self.read(&query)).await
    }

    async fn read(&self, query: &ItemQuery) -> Result<Vec<(String, R)>> {
        let items = self.store.items(query).await?.into_iter();
        items
            .map(|item| {
                self.view.decode(&item.key, &item.data).map(|stored| (item.key, stored.row))
            })
            .collect()
    }

    /// Waits until the projection has handled all events that are stored now.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::TimedOut`] shortly before the deadline of the request that is being handled, and otherwise after 30 seconds.
    ///   The error says whether the projection is stopped or lags.
    /// - [`ErrorKind::Unavailable`] at once if the projection keeps failing on an event. If another version runs, a query that fails
    ///   with this error is sent to other instances for 5 seconds.
    /// - the errors of the store
    pub async fn caught_up(&self) -> Result<()> {
        Projection::caught_up(&self.store, &self.name, self.cause.as_ref()).await
    }

    /// Reads when the projection has caught up, and again if a rebuild may have deleted rows in between.
    pub(super) async fn complete<T: Send, F: Future<Output = Result<T>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T> {
        let (local, marks) = (Local::of::<R>(&self.store), || Marks::read::<R>(&*self.store));
        // While nothing changes, one call after the read replaces all others. `caught_up` must refuse a transaction.
        let known = lock(&local.complete_at).filter(|_| !batch::has_transaction());
        let early = match known {
            Some(known) => Some((known, read().await)),
            None => None,
        };
        let mut before = marks().await?;
        if let Some((_, rows)) = early.filter(|(known, _)| *known == before) {
            return rows;
        }
        // Under steady writes, a second early read would be wasted.
        let had_changed = lock(&local.complete_at).take().is_some();
        loop {
            tokio::try_join!(biased; self.check_definition(), self.caught_up())?;
            let rows = read().await?;
            let after = marks().await?;
            if after.rebuild == before.rebuild {
                *lock(&local.complete_at) = (after == before && !had_changed).then_some(after);
                return Ok(rows);
            }
            before = after;
        }
    }
}

impl<R: ViewRow> Clone for Rows<R> {
    fn clone(&self) -> Self {
        Self {
            name: Arc::clone(&self.name),
            store: Arc::clone(&self.store),
            view: self.view.clone(),
            cause: self.cause.clone(),
        }
    }
}

impl<R: ViewRow> fmt::Debug for Rows<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("name", &self.name).finish_non_exhaustive()
    }
}

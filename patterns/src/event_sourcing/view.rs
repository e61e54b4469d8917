use std::{borrow::Cow, fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{
    Page,
    projection::{Checkpoint, Projection, batch, until_passed},
};
use crate::{
    background::query_scope,
    codec::{
        Codec, CodecError, Limits, from_json_slice, keeping_plain, lost_fields::have_same_fields,
    },
    error::HandlerError,
    store::{EventQuery, Expected, Item, ItemChange, ItemQuery, POLL_INTERVAL, Store, kinds::VIEW},
};

const MAX_PAGE_SIZE: u64 = 1_000;

/// How long a query waits for a projection that has never run, or for a position after the end of the log.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Rows for queries, in a [`Store`]. Each row has a key and is stored as JSON.
///
/// Write rows in the commit of the events that change them, or in a [`Projection`](super::Projection). Clones share the
/// rows.
///
/// # Example
///
/// ```
/// use std::sync::Arc;
/// use postrider::{Changes, Store, View, store::InMemoryStore};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct UserRow { name: String }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> postrider_core::Result<()> {
/// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
/// let users = View::<UserRow>::new("users", &store);
/// let ann = users.put("7", &UserRow { name: "Ann".into() })?;
/// store.commit(Changes::new().item(ann)).await?;
///
/// assert_eq!(users.get("7").await?.unwrap().name, "Ann");
/// assert_eq!(users.page(1, 10).await?.total, 1);
/// # Ok(())
/// # }
/// ```
pub struct View<R> {
    name: Arc<str>,
    store: Arc<dyn Store>,
    /// Whether a stored row must have exactly the fields of `R`.
    is_exact: bool,
    row: PhantomData<fn() -> R>,
}

impl<R: Serialize + DeserializeOwned> View<R> {
    /// Creates a view. Views with the same name and store have the same rows.
    #[must_use]
    pub fn new(name: &str, store: &Arc<dyn Store>) -> Self {
        Self { name: name.into(), store: Arc::clone(store), is_exact: false, row: PhantomData }
    }

    /// For the rows of a [`ViewRow`](super::ViewRow). A field that they lack would not include the earlier events.
    pub(super) fn exact(name: &str, store: &Arc<dyn Store>) -> Self {
        Self { is_exact: true, ..Self::new(name, store) }
    }

    /// The kind of the items that contain the rows.
    pub(super) fn kind(&self) -> String {
        format!("{VIEW}{}", self.name)
    }

    /// Returns the row with this key, or `None` if it does not exist. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the row cannot be decoded as `R`, and the errors of the store.
    pub async fn get(&self, key: &str) -> Result<Option<R>> {
        self.item(key).await?.map(|item| self.decode(key, &item.data)).transpose()
    }

    async fn item(&self, key: &str) -> Result<Option<Item>> {
        let kind = self.kind();
        let item = self.store.item(&kind, key).await?;
        batch::after_read(&kind, key, item.as_ref().map(|item| &item.data)).await;
        Ok(item)
    }

    /// Returns a page of all rows, in the order of their keys. The first page has the number 1, and pages after the last
    /// row are empty. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if `page` is 0, if `page_size` is 0 or above 1,000, or if a row cannot be decoded as `R`
    /// - the errors of the store
    pub async fn page(&self, page: u64, page_size: u64) -> Result<Page<R>> {
        let query = self.page_query(page, page_size)?;
        // In a projection, any row that waits for the commit could belong to this page.
        for key in batch::changed_keys(&self.kind()) {
            self.item(&key).await?;
        }
        let rows = self.store.items(&query).await?;
        let items =
            rows.iter().map(|row| self.decode(&row.key, &row.data)).collect::<Result<_>>()?;
        let total = self.store.count_items(&self.kind()).await?;
        Ok(Page { items, page, page_size, total })
    }

    pub(super) fn page_query(&self, page: u64, page_size: u64) -> Result<ItemQuery> {
        if page == 0 {
            return Err(self.invalid("the first page has the number 1, not 0"));
        }
        if !(1..=MAX_PAGE_SIZE).contains(&page_size) {
            let reason = format!("the page size is {page_size}; use 1 to {MAX_PAGE_SIZE}");
            return Err(self.invalid(reason));
        }
        let to_usize = |number| usize::try_from(number).unwrap_or(usize::MAX);
        let skipped = (page - 1).saturating_mul(page_size);
        Ok(ItemQuery::new(self.kind(), to_usize(page_size)).with_skip(to_usize(skipped)))
    }

    /// Returns the change that writes a row. Commit it with [`Changes::item`](crate::Changes::item).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the row cannot be encoded as JSON, such as NaN, or could not be decoded again.
    pub fn put(&self, key: impl Into<String>, row: &R) -> Result<ItemChange> {
        let key = key.into();
        let refused = |reason| {
            let error = Error::new(ErrorKind::Invalid, "save", reason);
            error.with_context("view", &*self.name).with_context("key", &*key)
        };
        let data =
            encode(row).map_err(|error| refused("the row cannot be encoded").with_source(error))?;
        from_json_slice::<R>(&data).map_err(|error| {
            let reason = "the row could not be read again, because its own JSON cannot be decoded; make `Deserialize` accept it";
            refused(reason).with_source(error)
        })?;
        Ok(batch::before_commit(ItemChange::put(self.kind(), key, data)))
    }

    /// Reads a row, and returns the change that replaces it by the result of `new`. Cancellation safe.
    ///
    /// The commit fails with [`ErrorKind::Conflict`] if another one has written the row in between. With [`get`](Self::get)
    /// and [`put`](Self::put), that write would be lost.
    ///
    /// # Errors
    ///
    /// The error of `new`, and those of `get` and `put`.
    pub async fn change(
        &self,
        key: &str,
        new: impl FnOnce(Option<R>) -> Result<R, HandlerError>,
    ) -> Result<ItemChange, HandlerError> {
        let item = self.item(key).await?;
        let expected =
            item.as_ref().map_or(Expected::Absent, |item| Expected::Version(item.version));
        let row = item.map(|item| self.decode(key, &item.data)).transpose()?;
        Ok(self.put(key, &new(row)?)?.expect(expected))
    }

    /// Returns the change that deletes a row.
    pub fn delete(&self, key: impl Into<String>) -> ItemChange {
        batch::before_commit(ItemChange::delete(self.kind(), key))
    }

    /// Waits until the [`Projection`](super::Projection) with the name of this view has handled the event at `position`,
    /// so that queries include it. Cancellation safe.
    ///
    /// It also waits while the projection is stopped or fails. In the handler of a [query](crate::RpcServer::queries), the wait ends
    /// at the caller's deadline. Elsewhere, limit the time with [`tokio::time::timeout`].
    ///
    /// Do not return the position from a command, because its reply is stored before its events have positions. Read it with
    /// `Repository::position` instead.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] after 5 seconds, if no projection with this name has run, or if the log ends before
    ///   `position`. That happens if the database has lost the event in a failover.
    /// - [`ErrorKind::TimedOut`] at the deadline of a query
    /// - the errors of the store
    pub async fn at_least(&self, position: u64) -> Result<()> {
        // A handler that has passed its deadline does not fail unless it must wait.
        if Checkpoint::read(&*self.store, &self.name).await?.position >= position {
            return Ok(());
        }
        tokio::select! {
            biased;
            reached = self.reach(position) => reached,
            error = query_scope::deadline_passed("the projection has not reached the position before the deadline") => {
                Err(error.with_context("position", position.to_string()).with_context("view", &*self.name))
            }
        }
    }

    async fn reach(&self, position: u64) -> Result<()> {
        let mut patience = START_TIMEOUT;
        loop {
            match timeout(patience, until_passed(&self.store, &self.name, position)).await {
                Ok(passed) => return passed,
                Err(_elapsed) => self.check_reachable(position).await?,
            }
            patience = POLL_INTERVAL;
        }
    }

    async fn check_reachable(&self, position: u64) -> Result<()> {
        let from_position = EventQuery::all(1).with_after(position.saturating_sub(1));
        let reason = if !Projection::has_run(&*self.store, &self.name).await? {
            "no projection has the name of this view. Views of `Repository::with_view` are always current"
        } else if self.store.events(&from_position).await?.is_empty() {
            "the log ends before this position. Was the event erased, or lost in a failover?"
        } else {
            return Ok(());
        };
        let error = Error::new(ErrorKind::NotFound, "query", reason);
        Err(error.with_context("position", position.to_string()).with_context("view", &*self.name))
    }

    pub(super) fn decode(&self, key: &str, data: &[u8]) -> Result<R> {
        let row = from_json_slice(data).map_err(|error| {
            let reason =
                "the row cannot be decoded. Does it have the fields of an earlier release?";
            self.invalid(reason).with_context("key", key).with_source(error)
        })?;
        if self.is_exact && encode(&row).is_ok_and(|again| !have_same_fields(data, &again)) {
            let why = "the stored row has other fields than its type, perhaps in a struct within it; raise `VERSION`";
            let error =
                Error::new(ErrorKind::Mismatch, "query", why).with_context("view", &*self.name);
            return Err(error.with_context("key", key).with_outage_mark(false));
        }
        Ok(row)
    }

    fn invalid(&self, reason: impl Into<Cow<'static, str>>) -> Error {
        Error::new(ErrorKind::Invalid, "query", reason).with_context("view", &*self.name)
    }
}

/// A projection cannot seal the plain value of an old event.
pub(super) fn encode(row: &impl Serialize) -> Result<Bytes, CodecError> {
    keeping_plain(|| {
        Codec::Json.encode_within(row, Limits::default().with_max_body_bytes(usize::MAX))
    })
}

impl<R> Clone for View<R> {
    fn clone(&self) -> Self {
        Self { name: Arc::clone(&self.name), store: Arc::clone(&self.store), ..*self }
    }
}

impl<R> fmt::Debug for View<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("name", &self.name).finish_non_exhaustive()
    }
}

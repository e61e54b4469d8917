//! Reads a page of rows from an index.

use std::{
    borrow::Borrow,
    fmt,
    marker::PhantomData,
    ops::{Bound, RangeBounds},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;

use super::{
    AnyIndex, Index, IndexValue, Rows, ViewRow, index::group_key, index_value::write_beginning,
};
use crate::{
    message::derived_id,
    store::{ItemSearch, MAX_INDEX_KEY_BYTES, MAX_KEY_BYTES, Position, end_of},
};

/// A cursor begins with this much of a hash of its query.
const CHECK_BYTES: usize = 6;

/// A query of [`Rows::find`]. Several limits all apply.
#[must_use = "call `take`"]
pub struct Find<R: ViewRow, O> {
    rows: Rows<R>,
    index: String,
    group: Vec<u8>,
    /// The lowest index key, and the one before which all others sort. Neither is cut.
    from: Vec<u8>,
    to: Vec<u8>,
    is_descending: bool,
    cursor: String,
    order: PhantomData<fn(O)>,
}

/// A page of [`Rows::find`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Found<R> {
    /// The rows, each with its key.
    pub rows: Vec<(String, R)>,
    /// The cursor for [`Find::after`], or `None` on the last page. It suits a URL, and reveals the key and the order of the last row.
    pub next: Option<String>,
}

impl<R: ViewRow> Rows<R> {
    /// Begins a query for the rows that have this group in an index, in ascending order. End it with [`Find::take`].
    pub fn find<G, O, Q>(&self, index: &Index<R, G, O>, group: &Q) -> Find<R, O>
    where
        G: IndexValue + Borrow<Q>,
        O: IndexValue,
        Q: IndexValue + ?Sized,
    {
        let group = group_key(group);
        Find {
            rows: self.clone(),
            index: index.describe(),
            from: group.clone(),
            to: end_of(&group),
            group,
            is_descending: false,
            cursor: String::new(),
            order: PhantomData,
        }
    }
}

impl<R: ViewRow> Find<R, String> {
    /// Selects the rows whose order begins with `text`. Upper and lower case differ.
    pub fn prefix(self, text: &str) -> Self {
        let mut from = self.group.clone();
        write_beginning(text, &mut from);
        let to = end_of(&from);
        self.within(Some(from), Some(to))
    }
}

impl<R: ViewRow, O: IndexValue> Find<R, O> {
    /// Selects the rows whose order is in a range, such as `start..end` or `start..`.
    pub fn range(self, range: impl RangeBounds<O>) -> Self {
        let key = |order: &O| {
            let mut key = self.group.clone();
            order.write(&mut key);
            key
        };
        let from = match range.start_bound() {
            Bound::Included(order) => Some(key(order)),
            Bound::Excluded(order) => Some(end_of(&key(order))),
            Bound::Unbounded => None,
        };
        let to = match range.end_bound() {
            Bound::Included(order) => Some(end_of(&key(order))),
            Bound::Excluded(order) => Some(key(order)),
            Bound::Unbounded => None,
        };
        self.within(from, to)
    }

    fn within(mut self, from: Option<Vec<u8>>, to: Option<Vec<u8>>) -> Self {
        self.from = from.into_iter().fold(self.from, Ord::max);
        self.to = to.into_iter().fold(self.to, Ord::min);
        self
    }

    /// Returns the highest order first.
    pub const fn descending(mut self) -> Self {
        self.is_descending = true;
        self
    }

    /// Continues after the page that had this [cursor](Found::next). `None` or an empty text selects the first page.
    ///
    /// A cursor is a position, and no snapshot: a row whose order changes between two pages can be missed or repeated. It stays valid
    /// after a rebuild. Another [version](ViewRow::VERSION) of the rows refuses it, because its order may differ.
    pub fn after(mut self, cursor: Option<&str>) -> Self {
        cursor.unwrap_or_default().clone_into(&mut self.cursor);
        self
    }

    /// Returns the next `max` rows, from 1 to 1,000. They include all events that were stored before this call. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if the cursor belongs to another index, group, direction or version, or if [`ViewRow::INDEXES`] lacks the index
    /// - those of [`Rows::list`]
    pub async fn take(self, max: u64) -> Result<Found<R>> {
        let query = self.rows.view.page_query(1, max)?;
        let number = R::INDEXES.iter().position(|index| index.describe() == self.index);
        let number =
            number.ok_or_else(|| self.invalid("the row lacks this index; add it to `INDEXES`"))?;
        // One more shows whether another page follows.
        let mut search = ItemSearch::new(query.kind, number, &self.from, query.max + 1);
        search.to = self.to.iter().take(MAX_INDEX_KEY_BYTES + 1).copied().collect();
        search.is_descending = self.is_descending;
        if !self.cursor.is_empty() {
            let why =
                "the cursor is damaged, or belongs to another index, group, direction or version";
            search.after = Some(self.position().ok_or_else(|| self.invalid(why))?);
        }
        if self.from >= self.to {
            return Ok(Found { rows: Vec::new(), next: None });
        }
        self.rows.complete(|| self.read(search.clone(), query.max)).await
    }

    async fn read(&self, mut search: ItemSearch, max: usize) -> Result<Found<R>> {
        let (mut rows, mut last) = (Vec::new(), None);
        let is_in_range = |key: Vec<u8>| self.from <= key && key < self.to;
        loop {
            let page = self.rows.store.search(&search).await?;
            let may_continue = search.advance(&page);
            for found in page {
                let is_cut = found.index_key.len() == MAX_INDEX_KEY_BYTES;
                let decode = || self.rows.view.decode(&found.item.key, &found.item.data);
                if is_cut
                    && !R::INDEXES[search.index].key_of(&decode()?.row).is_some_and(is_in_range)
                {
                    continue;
                }
                if rows.len() == max {
                    return Ok(Found { rows, next: last.map(|last| self.cursor_at(&last)) });
                }
                let row = decode()?.row;
                last = (rows.len() + 1 == max).then(|| found.position());
                rows.push((found.item.key, row));
            }
            if !may_continue {
                return Ok(Found { rows, next: None });
            }
        }
    }

    fn check(&self) -> Vec<u8> {
        let direction = [u8::from(self.is_descending)];
        let parts = [self.rows.name().as_bytes(), self.index.as_bytes(), &self.group, &direction];
        derived_id(parts).as_bytes()[..CHECK_BYTES].to_vec()
    }

    /// The key of a row has no NUL, so the last one separates it from the order.
    fn cursor_at(&self, position: &Position) -> String {
        let order = &position.index_key[self.group.len()..];
        BASE64_URL_SAFE_NO_PAD
            .encode([&self.check(), order, &[0], position.key.as_bytes()].concat())
    }

    fn position(&self) -> Option<Position> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(&self.cursor).ok()?;
        let rest = bytes.strip_prefix(&*self.check())?;
        let end = rest.iter().rposition(|byte| *byte == 0)?;
        let (index_key, key) =
            ([&self.group, &rest[..end]].concat(), str::from_utf8(&rest[end + 1..]).ok()?);
        (index_key.len() <= MAX_INDEX_KEY_BYTES && key.len() <= MAX_KEY_BYTES)
            .then(|| Position::new(index_key, key))
    }

    fn invalid(&self, why: &'static str) -> Error {
        Error::new(ErrorKind::Invalid, "query", why).with_context("index", &*self.index)
    }
}

impl<R: ViewRow, O> fmt::Debug for Find<R, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Find").field("index", &self.index).finish_non_exhaustive()
    }
}

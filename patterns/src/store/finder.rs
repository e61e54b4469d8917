//! Joins ranges of indexes into one list, by key or with the newest first.

use std::collections::{BTreeSet, VecDeque};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result};

use super::{
    Item, ItemQuery, ItemSearch, Position, Scan, Store,
    index_key::IndexKey,
    pages::{PAGE, PAGE_BYTES},
};

/// A list by key sorts this many items of other indexes. With more, it is faster to read in the order of keys, and to filter.
pub(crate) const MAX_SORTED: usize = 5_000;
/// The items that are read by their keys at once. No limit of bytes applies to those.
const LOOKUPS: usize = 32;

/// The place of an item in a list: its time in milliseconds, and its key. A list by key has no times.
pub(crate) type Place = (i64, String);

/// The part of an index with a common prefix.
#[derive(Debug, Clone)]
pub(crate) struct Range {
    prefix: IndexKey,
    search: ItemSearch,
}

impl Range {
    pub(crate) fn new(kind: &str, index: usize, prefix: IndexKey) -> Self {
        Self { search: ItemSearch::new(kind, index, prefix.as_ref(), PAGE), prefix }
    }

    /// Limits the time that follows the prefix. The millisecond of `before` stays in the range.
    pub(crate) fn between(
        mut self,
        since: Option<DateTime<Utc>>,
        before: Option<DateTime<Utc>>,
    ) -> Self {
        if let Some(since) = since {
            self.search.from = self.prefix.clone().time(since).0;
        }
        if let Some(before) = before {
            self.search.to = self.prefix.clone().millis(before.timestamp_millis() + 1).0;
        }
        self
    }

    pub(crate) fn search(&self, max: usize) -> ItemSearch {
        ItemSearch { max, max_bytes: PAGE_BYTES, ..self.search.clone() }
    }

    /// Counts at most `max` items.
    pub(crate) async fn count(&self, store: &dyn Store, max: usize) -> Result<u64> {
        Ok(store.count_range(&self.search(max)).await?.iter().map(|lane| lane.count).sum())
    }

    /// Adds the keys of its items. Returns false if `keys` then has more than `max`.
    pub(crate) async fn add_keys(
        &self,
        store: &dyn Store,
        keys: &mut BTreeSet<String>,
        max: usize,
    ) -> Result<bool> {
        let max_found = max.saturating_add(1);
        let search = ItemSearch { max: max_found, needs_data: false, ..self.search.clone() };
        keys.extend(store.search(&search).await?.into_iter().map(|found| found.item.key));
        Ok(keys.len() <= max)
    }

    /// Returns the different first `length` bytes of its keys, with one search for each. `None` if there are more than `max`.
    pub(crate) async fn groups(
        &self,
        store: &dyn Store,
        length: usize,
        max: usize,
    ) -> Result<Option<Vec<IndexKey>>> {
        let mut search = ItemSearch { max: 1, needs_data: false, ..self.search.clone() };
        let mut groups = Vec::new();
        while let Some(mut first) = store.search(&search).await?.pop() {
            if groups.len() == max {
                return Ok(None);
            }
            first.index_key.truncate(length);
            search.from = ItemSearch::new("", 0, &first.index_key, 0).to;
            groups.push(IndexKey(first.index_key));
        }
        Ok(Some(groups))
    }
}

/// An item of a list.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) place: Place,
    pub(crate) kind: String,
    pub(crate) item: Item,
}

#[derive(Debug)]
enum Origin {
    Scan(String, Scan),
    Index(ItemSearch),
    /// The keys of items that have the first of these kinds in which they exist.
    Keys(&'static [&'static str], VecDeque<String>),
}

#[derive(Debug)]
struct Source {
    /// `None` after its last page.
    origin: Option<Origin>,
    read: VecDeque<Entry>,
}

impl Source {
    async fn fill(&mut self, store: &dyn Store) -> Result<()> {
        let by_key = |kind: &str, item: Item| Entry {
            place: (0, item.key.clone()),
            kind: kind.to_owned(),
            item,
        };
        while self.read.is_empty()
            && let Some(origin) = &mut self.origin
        {
            let has_more = match origin {
                Origin::Scan(kind, scan) => {
                    let page = scan.next(store).await?.unwrap_or_default();
                    self.read.extend(page.into_iter().map(|item| by_key(kind, item)));
                    !scan.has_ended()
                }
                Origin::Index(search) => {
                    let page = store.search(search).await?;
                    let has_more = search.advance(&page);
                    search.max = PAGE;
                    for found in page {
                        let mut entry = by_key(&search.kind, found.item);
                        if search.is_descending {
                            entry.place.0 = IndexKey::last_millis(&found.index_key);
                        }
                        self.read.push_back(entry);
                    }
                    has_more
                }
                Origin::Keys(kinds, keys) => {
                    let next: Vec<_> = keys.drain(..keys.len().min(LOOKUPS)).collect();
                    let found = try_join_all(next.iter().map(|key| find(store, kinds, key)));
                    let found = found.await?.into_iter().flatten();
                    self.read.extend(found.map(|(kind, item)| by_key(kind, item)));
                    !keys.is_empty()
                }
            };
            self.origin.take_if(|_| !has_more);
        }
        Ok(())
    }
}

async fn find<'a>(
    store: &dyn Store,
    kinds: &[&'a str],
    key: &str,
) -> Result<Option<(&'a str, Item)>> {
    for kind in kinds {
        if let Some(item) = store.item(kind, key).await? {
            return Ok(Some((kind, item)));
        }
    }
    Ok(None)
}

/// Reads the items of several sources in one order. Of two items with the same place, it returns that of the later source.
#[derive(Debug)]
pub(crate) struct Finder {
    sources: Vec<Source>,
    is_newest_first: bool,
    after: Option<Place>,
    /// The size of the first page of each source.
    first: usize,
}

impl Finder {
    /// Creates a list after a key, from which the caller wants `max` items. An empty key is the start.
    pub(crate) fn by_key(after: &str, max: usize) -> Self {
        let after = (!after.is_empty()).then(|| (0, after.to_owned()));
        // One more shows whether there is a next page.
        let first = max.saturating_add(1).min(PAGE);
        Self { sources: Vec::new(), is_newest_first: false, after, first }
    }

    /// Creates a list of ranges that are sorted by time. `after` is a [cursor](Self::cursor), or empty.
    pub(crate) fn newest_first(after: &str, max: usize) -> Result<Self> {
        let invalid = || {
            let reason = "with the newest first, `after` must be the `next` of a page in that order, and not an ID";
            Error::new(ErrorKind::Invalid, "list", reason)
        };
        let cursor = (!after.is_empty()).then(|| decode_cursor(after).ok_or_else(invalid));
        Ok(Self { is_newest_first: true, after: cursor.transpose()?, ..Self::by_key("", max) })
    }

    /// For a list by key: adds the items of a kind. Their keys must begin with `prefix`.
    pub(crate) fn add_kind(&mut self, kind: &str, prefix: &str) {
        let query = ItemQuery::new(kind, self.first).with_prefix(prefix);
        let query = query.with_after(self.after.as_ref().map_or("", |(_, key)| key));
        self.add(Origin::Scan(kind.to_owned(), Scan::new(query, PAGE)));
    }

    /// In a list by key, the prefix of the range must be the whole index key. Otherwise a time must follow it.
    pub(crate) fn add_range(&mut self, range: &Range) {
        let after = self.after.as_ref().map(|(millis, key)| match self.is_newest_first {
            true => Position::new(range.prefix.clone().millis(*millis).0, key),
            false => Position::new(range.prefix.as_ref(), key),
        });
        let is_descending = self.is_newest_first;
        self.add(Origin::Index(ItemSearch { is_descending, after, ..range.search(self.first) }));
    }

    /// For a list by key: adds the items with these keys, from the first of `kinds` that has them.
    pub(crate) fn add_keys(&mut self, kinds: &'static [&'static str], keys: BTreeSet<String>) {
        let follows = |key: &String| self.after.as_ref().is_none_or(|(_, after)| key > after);
        self.add(Origin::Keys(kinds, keys.into_iter().filter(follows).collect()));
    }

    /// For a list with the newest first: adds items that were read already.
    pub(crate) fn add_entries(&mut self, mut entries: Vec<Entry>) {
        entries.retain(|entry| self.after.as_ref().is_none_or(|after| entry.place < *after));
        entries.sort_by(|a, b| b.place.cmp(&a.place));
        self.sources.push(Source { origin: None, read: entries.into() });
    }

    fn add(&mut self, origin: Origin) {
        self.sources.push(Source { origin: Some(origin), read: VecDeque::new() });
    }

    /// Reads the sources in their order, so that it finds an item which moves from one to a later one.
    pub(crate) async fn has_more(&mut self, store: &dyn Store) -> Result<bool> {
        for source in &mut self.sources {
            source.fill(store).await?;
        }
        Ok(self.sources.iter().any(|source| !source.read.is_empty()))
    }

    pub(crate) async fn next(&mut self, store: &dyn Store) -> Result<Option<Entry>> {
        self.has_more(store).await?;
        let places = self.sources.iter().filter_map(|source| Some(&source.read.front()?.place));
        let next = if self.is_newest_first { places.max() } else { places.min() };
        let Some(place) = next.cloned() else { return Ok(None) };
        let mut entry = None;
        for source in &mut self.sources {
            if source.read.front().is_some_and(|first| first.place == place) {
                entry = source.read.pop_front();
            }
        }
        self.after = Some(place);
        Ok(entry)
    }

    /// Returns the `after` of a list that begins behind the last returned item.
    pub(crate) fn cursor(&self) -> String {
        match &self.after {
            Some((millis, key)) if self.is_newest_first => {
                let bytes = [CURSOR, &millis.to_be_bytes(), key.as_bytes()].concat();
                URL_SAFE_NO_PAD.encode(bytes)
            }
            Some((_, key)) => key.clone(),
            None => String::new(),
        }
    }
}

/// Begins each cursor, so that no ID is taken for one.
const CURSOR: &[u8] = b"\x92\xd3\xff";

/// Whether a text is the `next` of a page with the newest first.
#[must_use]
pub fn is_cursor(text: &str) -> bool {
    decode_cursor(text).is_some()
}

fn decode_cursor(text: &str) -> Option<Place> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (millis, key) = bytes.strip_prefix(CURSOR)?.split_first_chunk()?;
    // No key contains NUL, and PostgreSQL refuses it.
    let key = str::from_utf8(key).ok().filter(|key| !key.contains('\0'))?;
    Some((i64::from_be_bytes(*millis), key.to_owned()))
}

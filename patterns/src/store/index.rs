//! The index keys of items, and the question of [`Store::search`](super::Store::search).
//!
//! Patterns compute the bytes of the keys. A store only sorts them.

use super::Item;

/// The number of indexes in which an item can have a key.
pub const INDEXES: usize = 5;
/// The maximum size of an index key. With the kind and the key of its item, it fits into an index row of PostgreSQL.
pub const MAX_INDEX_KEY_BYTES: usize = 512;

/// The keys of an item in the [`INDEXES`] of its kind. Default: none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexKeys {
    bytes: Vec<u8>,
    /// The start and the end of each key in `bytes`.
    places: [Option<(u16, u16)>; INDEXES],
}

impl IndexKeys {
    /// Sets the key in an index, cut to [`MAX_INDEX_KEY_BYTES`].
    ///
    /// # Panics
    ///
    /// If `index` is not below [`INDEXES`], or has a key already.
    #[must_use]
    pub fn with(mut self, index: usize, key: impl AsRef<[u8]>) -> Self {
        assert!(self.places[index].is_none(), "the index has a key already");
        let key = key.as_ref();
        let start = self.bytes.len() as u16;
        self.bytes.extend_from_slice(&key[..key.len().min(MAX_INDEX_KEY_BYTES)]);
        self.places[index] = Some((start, self.bytes.len() as u16));
        self
    }

    /// Returns the key in each index.
    #[must_use]
    pub fn all(&self) -> [Option<&[u8]>; INDEXES] {
        self.places.map(|place| place.map(|(start, end)| &self.bytes[start.into()..end.into()]))
    }
}

/// A place in an index. Items sort by their index keys, and then by their own keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Position {
    /// The index key.
    pub index_key: Vec<u8>,
    /// The key of the item.
    pub key: String,
}

impl Position {
    /// Creates a position.
    pub fn new(index_key: impl Into<Vec<u8>>, key: impl Into<String>) -> Self {
        Self { index_key: index_key.into(), key: key.into() }
    }
}

/// An item that a search has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Indexed {
    /// Its key in the searched index.
    pub index_key: Vec<u8>,
    /// The item.
    pub item: Item,
}

impl Indexed {
    /// Creates a result, for implementations of a store.
    #[must_use]
    pub const fn new(index_key: Vec<u8>, item: Item) -> Self {
        Self { index_key, item }
    }

    /// Returns the position after which the next page begins.
    #[must_use]
    pub fn position(&self) -> Position {
        Position::new(&*self.index_key, &*self.item.key)
    }
}

/// Selects the items in a range of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemSearch {
    /// The kind of the items.
    pub kind: String,
    /// The number of the index, below [`INDEXES`].
    pub index: usize,
    /// The lowest index key.
    pub from: Vec<u8>,
    /// The index keys must sort before this one.
    pub to: Vec<u8>,
    /// Whether the highest position is first. Default: false.
    pub is_descending: bool,
    /// The items must follow this position in the direction of the search. It never widens the range. Default: none.
    pub after: Option<Position>,
    /// The maximum number of items.
    pub max: usize,
    /// As [`ItemQuery::max_bytes`](super::ItemQuery::max_bytes). Default: no limit.
    pub max_bytes: usize,
    /// Whether the items need their data. Otherwise a store may leave it empty. Default: true.
    pub needs_data: bool,
}

impl ItemSearch {
    /// Selects the first `max` items of an index. Their index keys must begin with `prefix`.
    ///
    /// # Panics
    ///
    /// If `index` is not below [`INDEXES`].
    pub fn new(kind: impl Into<String>, index: usize, prefix: &[u8], max: usize) -> Self {
        assert!(index < INDEXES, "there is no such index");
        let prefix = &prefix[..prefix.len().min(MAX_INDEX_KEY_BYTES)];
        Self {
            kind: kind.into(),
            index,
            from: prefix.to_vec(),
            to: end_of(prefix),
            is_descending: false,
            after: None,
            max,
            max_bytes: usize::MAX,
            needs_data: true,
        }
    }

    /// Returns the position at which a store begins: [`after`](Self::after), unless the whole range follows that.
    #[must_use]
    pub fn start(&self) -> Option<&Position> {
        self.after.as_ref().filter(|after| match self.is_descending {
            true => after.index_key < self.to,
            false => after.index_key >= self.from,
        })
    }

    /// Moves behind a page of this search. Returns whether more items may follow.
    pub(crate) fn advance(&mut self, page: &[Indexed]) -> bool {
        if let Some(last) = page.last() {
            self.after = Some(last.position());
        }
        super::pages::is_full(page.iter().map(|it| it.item.data.len()), self.max, self.max_bytes)
    }
}

/// Returns the lowest key that follows all keys with this prefix.
pub(crate) fn end_of(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![u8::MAX; MAX_INDEX_KEY_BYTES + 1],
    }
}

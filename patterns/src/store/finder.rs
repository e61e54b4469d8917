//! Reads the pages of a [search](ItemSearch), also from a store that has no index for it.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};

use super::{Item, ItemQuery, ItemSearch, Position, Selection, Store, kinds::TASK};

const PAGE: usize = 200;

/// Whether the store answers searches, so that lists can begin with the newest without reading everything.
///
/// # Errors
///
/// Those of the store.
pub async fn has_indexes(store: &dyn Store) -> Result<bool> {
    Ok(store.search(&ItemSearch::new(TASK, Selection::Status(b"fail"), 0)).await?.is_some())
}

/// Joins searches that have the same order.
#[derive(Debug)]
pub(crate) struct Finder {
    searches: Vec<ItemSearch>,
    /// Set if the store has no index for an ascending search.
    scan: Option<ItemQuery>,
    has_ended: bool,
}

impl Finder {
    /// The first page has at most `first` items.
    pub(crate) fn new(
        selections: impl IntoIterator<Item = (&'static str, Selection)>,
        after: Option<&Position>,
        first: usize,
    ) -> Self {
        let search = |(kind, selection)| ItemSearch {
            after: after.cloned(),
            ..ItemSearch::new(kind, selection, first.clamp(1, PAGE))
        };
        let searches: Vec<_> = selections.into_iter().map(search).collect();
        Self { has_ended: searches.is_empty(), searches, scan: None }
    }

    /// Finds the items that are due from `time` on, the earliest first.
    pub(crate) fn due_from(kind: &'static str, time: Option<DateTime<Utc>>) -> Self {
        let after = time.map(|time| Position { due: Some(time), ..Position::default() });
        let selection = Selection::Due { owner: None, is_descending: false };
        Self::new([(kind, selection)], after.as_ref(), PAGE)
    }

    /// Finds all items of a kind, by key.
    pub(crate) fn all(kind: &'static str, after: &str) -> Self {
        let scan = Some(ItemQuery::new(kind, PAGE).with_after(after));
        Self { searches: Vec::new(), scan, has_ended: false }
    }

    /// Whether the pages are in the order of keys, and also have items that were not selected.
    pub(crate) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the next items, each with the position after which a later finder can go on. It is empty at the end.
    pub(crate) async fn next(&mut self, store: &dyn Store) -> Result<Vec<(Position, Item)>> {
        if self.has_ended {
            return Ok(Vec::new());
        }
        if self.scan.is_none()
            && let Some(page) = self.search(store).await?
        {
            return Ok(page);
        }
        let query = self.scan.get_or_insert_with(|| scan_for(&self.searches[0]));
        let page = store.items(query).await?;
        match page.get(PAGE - 1) {
            Some(last) => query.after.clone_from(&last.key),
            None => self.has_ended = true,
        }
        let placed = |item: Item| (Position { key: item.key.clone(), ..Position::default() }, item);
        Ok(page.into_iter().map(placed).collect())
    }

    async fn search(&mut self, store: &dyn Store) -> Result<Option<Vec<(Position, Item)>>> {
        let (max, is_descending) =
            (self.searches[0].max, self.searches[0].selection.is_descending());
        let mut page = Vec::new();
        for search in &self.searches {
            let found = match store.search(search).await? {
                Some(found) => found,
                None if is_descending => read_all(store, search).await?,
                None => return Ok(None),
            };
            page.extend(found.into_iter().map(|item| (search.position(&item), item)));
        }
        self.has_ended = page.len() < max;
        page.sort_by(|a, b| if is_descending { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) });
        page.dedup_by(|a, b| a.0 == b.0);
        page.truncate(max);
        for search in &mut self.searches {
            search.after = page.last().map(|(position, _)| position.clone());
            search.max = PAGE;
        }
        Ok(Some(page))
    }
}

/// Returns a query for at least the items of an ascending search.
fn scan_for(search: &ItemSearch) -> ItemQuery {
    let mut query = ItemQuery::new(search.kind, PAGE);
    if let Selection::Undated(owner) | Selection::Due { owner: Some(owner), .. } = search.selection
    {
        query.owner = Some(owner);
    }
    let after = search.after.as_ref().filter(|it| it.due.is_none());
    query.with_after(after.map_or("", |it| &it.key))
}

/// Answers a search by reading all items of its kind.
async fn read_all(store: &dyn Store, search: &ItemSearch) -> Result<Vec<Item>> {
    let (mut query, mut found) = (ItemQuery::new(search.kind, PAGE), Vec::new());
    loop {
        let page = store.items(&query).await?;
        let next = page.get(PAGE - 1).map(|last| last.key.clone());
        found.extend(page.into_iter().filter(|item| search.finds(item)));
        search.arrange(&mut found);
        let Some(next) = next else { return Ok(found) };
        query.after = next;
    }
}

/// Returns the text with which a caller asks for the page after these positions.
pub(crate) fn write_cursor(positions: &[Option<Position>]) -> String {
    URL_SAFE_NO_PAD.encode(rmp_serde::to_vec(positions).unwrap_or_default())
}

/// Reads the result of [`write_cursor`]. An empty text is the start.
pub(crate) fn read_cursor<const N: usize>(text: &str) -> Result<[Option<Position>; N]> {
    if text.is_empty() {
        return Ok([const { None }; N]);
    }
    decode_cursor(text).and_then(|it| it.try_into().ok()).ok_or_else(|| {
        let reason = "with the newest first, `after` must be the `next` of a page in that order, and not an ID";
        Error::new(ErrorKind::Invalid, "list", reason)
    })
}

/// Whether a text is the `next` of a page with the newest first.
#[must_use]
pub fn is_cursor(text: &str) -> bool {
    decode_cursor(text).is_some()
}

fn decode_cursor(text: &str) -> Option<Vec<Option<Position>>> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let positions: Vec<Option<Position>> = super::decode(&bytes).ok()?;
    // No key contains NUL, and PostgreSQL refuses it.
    positions.iter().flatten().all(|it| !it.key.contains('\0')).then_some(positions)
}

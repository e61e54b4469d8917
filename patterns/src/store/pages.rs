//! Reads many items, in pages that are limited by their number and their size.

use postrider_core::{ErrorKind, Result};
use tokio::time::sleep;

use super::{Changes, Item, ItemQuery, ItemSearch, Position, Store};

/// The pause after a page is this multiple of the time that reading it has taken.
const PAUSE_FACTOR: u32 = 4;
pub(super) const PAGE: usize = 200;
/// A page of items, events or messages ends with the one that brings its data to this size.
pub(crate) const PAGE_BYTES: usize = 4 * 1024 * 1024;
const PAGES_OF_SLICE: usize = 5;

/// For implementations of a store: returns a function that receives the size of each row in turn, and says whether that row is
/// still within `max_bytes`. The first row always is.
pub fn within_bytes(max_bytes: usize) -> impl FnMut(usize) -> bool {
    let mut before = 0_usize;
    move |size| {
        let fits = before < max_bytes.max(1);
        before = before.saturating_add(size);
        fits
    }
}

/// Whether a page with rows of these sizes has reached one of its limits, so that more rows may follow.
pub(super) fn is_full(
    sizes: impl ExactSizeIterator<Item = usize>,
    max: usize,
    max_bytes: usize,
) -> bool {
    sizes.len() > 0 && (sizes.len() >= max || sizes.sum::<usize>() >= max_bytes)
}

/// Reads the items of a query in visits. A visit covers all items or the next slice, and pauses between pages to leave the store to other work.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    after: Option<Position>,
    /// How many more pages this visit may read. `None`: all.
    left: Option<usize>,
    /// How many items this visit has read.
    pub(crate) items: usize,
    has_ended: bool,
    is_complete: bool,
}

impl Pages {
    /// Begins a visit of all items, or of the slice after the last visit.
    pub(crate) fn begin(&mut self, reads_all: bool) {
        if reads_all || self.has_ended {
            self.after = None;
        }
        self.left = (!reads_all).then_some(PAGES_OF_SLICE);
        self.items = 0;
        self.has_ended = false;
        self.is_complete = self.after.is_none();
    }

    /// Whether the last visit has read all items.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete && self.has_ended
    }

    /// Returns the next page, or `None` at the end of the visit. It ignores the position and the limits of `query`.
    pub(crate) async fn next(
        &mut self,
        store: &dyn Store,
        query: &ItemQuery,
    ) -> Result<Option<Vec<Item>>> {
        let after = self.after.clone().unwrap_or_default().key;
        let query = ItemQuery { max: PAGE, max_bytes: PAGE_BYTES, after, ..query.clone() };
        let read = async {
            let page = store.items(&query).await?;
            let last = page.last().filter(|_| query.is_full(&page));
            Ok((last.map(|last| Position::new([], &*last.key)), page))
        };
        self.visit(store, read).await
    }

    /// As [`next`](Self::next), for the range of an index.
    pub(crate) async fn next_in(
        &mut self,
        store: &dyn Store,
        search: ItemSearch,
    ) -> Result<Option<Vec<Item>>> {
        let after = self.after.clone();
        let mut search = ItemSearch { max: PAGE, max_bytes: PAGE_BYTES, after, ..search };
        let read = async {
            let page = store.search(&search).await?;
            let has_more = search.advance(&page);
            let items = page.into_iter().map(|found| found.item).collect();
            Ok((search.after.take().filter(|_| has_more), items))
        };
        self.visit(store, read).await
    }

    /// `read` returns the position of the next page, and the items.
    async fn visit(
        &mut self,
        store: &dyn Store,
        read: impl Future<Output = Result<(Option<Position>, Vec<Item>)>>,
    ) -> Result<Option<Vec<Item>>> {
        if self.has_ended || self.left == Some(0) {
            return Ok(None);
        }
        let start = store.env().now();
        let (next, page) = read.await?;
        self.items += page.len();
        self.left = self.left.map(|left| left - 1);
        self.has_ended = next.is_none();
        if next.is_some() {
            self.after = next;
            sleep(start.elapsed() * PAUSE_FACTOR).await;
        }
        Ok(Some(page))
    }
}

/// Reads the pages of a query for a caller that waits, without pauses.
#[derive(Debug)]
pub(crate) struct Scan {
    /// `None` after the last page.
    query: Option<ItemQuery>,
    later_max: usize,
}

impl Scan {
    /// The first page has the maximum of the query, and later ones have `later_max` items.
    pub(crate) fn new(query: ItemQuery, later_max: usize) -> Self {
        Self { query: Some(ItemQuery { max_bytes: PAGE_BYTES, ..query }), later_max }
    }

    /// Ignores the maximum of `query`.
    pub(crate) fn of(query: ItemQuery) -> Self {
        Self::new(ItemQuery { max: PAGE, ..query }, PAGE)
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.query.is_none()
    }

    pub(crate) async fn next(&mut self, store: &dyn Store) -> Result<Option<Vec<Item>>> {
        let Some(query) = self.query.take() else { return Ok(None) };
        let page = store.items(&query).await?;
        self.query = page.last().filter(|_| query.is_full(&page)).map(|last| ItemQuery {
            after: last.key.clone(),
            due_from: query.due_from.and(last.due),
            max: self.later_max,
            ..query
        });
        Ok(Some(page))
    }
}

/// Visits all items of a query without pauses. It ignores the maximum of `query`.
pub(crate) async fn visit_items(
    store: &dyn Store,
    query: ItemQuery,
    mut visit: impl FnMut(Item) + Send,
) -> Result<()> {
    let mut pages = Scan::of(query);
    while let Some(page) = pages.next(store).await? {
        page.into_iter().for_each(&mut visit);
    }
    Ok(())
}

type Change<'a> = dyn FnMut(&Item) -> Result<Changes> + Send + 'a;

/// Commits the changes for the items of a search, page by page. After a conflict, it reads that page again.
pub(crate) async fn change_all(
    store: &dyn Store,
    mut search: ItemSearch,
    change: &mut Change<'_>,
) -> Result<()> {
    let (mut changes, mut next) = changes_of(store, &search, change).await?;
    loop {
        let committing =
            async { if changes.is_empty() { Ok(()) } else { store.commit(changes).await } };
        // Reads the next page during the commit.
        let preparing = async {
            match next {
                Some(next) => Some((changes_of(store, &next, change).await, next)),
                None => None,
            }
        };
        (changes, next) = match tokio::join!(committing, preparing) {
            (Err(error), _) if error.kind() == ErrorKind::Conflict => {
                changes_of(store, &search, change).await?
            }
            (committed, None) => return committed,
            (committed, Some((prepared, later))) => {
                search = later;
                committed.and(prepared)?
            }
        };
    }
}

/// Returns the changes for one page, and the search for the next.
async fn changes_of(
    store: &dyn Store,
    search: &ItemSearch,
    change: &mut Change<'_>,
) -> Result<(Changes, Option<ItemSearch>)> {
    let (page, mut next) = (store.search(search).await?, search.clone());
    let mut changes = Changes::new();
    for found in &page {
        changes = changes.and(change(&found.item)?);
    }
    Ok((changes, next.advance(&page).then_some(next)))
}

//! Reads many items in the background.

use postrider_core::Result;
use tokio::time::sleep;

use super::{Item, ItemQuery, Store};

/// The pause after a page is this multiple of the time that reading it has taken.
const PAUSE_FACTOR: u32 = 4;

const PAGE: usize = 200;
const PAGES_OF_SLICE: usize = 5;

/// Reads the items of a query in visits. A visit covers all items or the next slice, and pauses between pages to leave the store to other work.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    after: String,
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
            self.after.clear();
        }
        self.left = (!reads_all).then_some(PAGES_OF_SLICE);
        self.items = 0;
        self.has_ended = false;
        self.is_complete = self.after.is_empty();
    }

    /// Whether the last visit has read all items.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete && self.has_ended
    }

    /// Returns the next page, or `None` at the end of the visit. It ignores the position and the maximum of `query`.
    pub(crate) async fn next(
        &mut self,
        store: &dyn Store,
        query: &ItemQuery,
    ) -> Result<Option<Vec<Item>>> {
        if self.has_ended || self.left == Some(0) {
            return Ok(None);
        }
        let start = store.env().now();
        let query = ItemQuery { max: PAGE, after: self.after.clone(), ..query.clone() };
        let page = store.items(&query).await?;
        self.items += page.len();
        self.left = self.left.map(|left| left - 1);
        if let Some(last) = page.get(PAGE - 1) {
            self.after.clone_from(&last.key);
            sleep(start.elapsed() * PAUSE_FACTOR).await;
        } else {
            self.has_ended = true;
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
    pub(crate) const fn new(query: ItemQuery, later_max: usize) -> Self {
        Self { query: Some(query), later_max }
    }

    pub(crate) async fn next(&mut self, store: &dyn Store) -> Result<Option<Vec<Item>>> {
        let Some(query) = self.query.take() else { return Ok(None) };
        let page = store.items(&query).await?;
        let last = page.last().filter(|_| page.len() >= query.max);
        self.query =
            last.map(|last| ItemQuery { after: last.key.clone(), max: self.later_max, ..query });
        Ok(Some(page))
    }
}

/// Visits all items of a query without pauses. It ignores the maximum of `query`.
pub(crate) async fn visit_items(
    store: &dyn Store,
    query: ItemQuery,
    mut visit: impl FnMut(Item) + Send,
) -> Result<()> {
    let mut query = ItemQuery { max: PAGE, ..query };
    loop {
        let page = store.items(&query).await?;
        let last = page.get(PAGE - 1).map(|item| item.key.clone());
        page.into_iter().for_each(&mut visit);
        let Some(last) = last else { return Ok(()) };
        query.after = last;
    }
}

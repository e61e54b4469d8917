//! Reads many items in the background.

use postrider_core::Result;
use tokio::time::sleep;

use super::{Item, ItemQuery, Store};

/// The pause after a page is this multiple of the time that reading it has taken.
const PAUSE_FACTOR: u32 = 4;

/// Visits all items of `query`, whose maximum is the size of a page. The store has most of its time for other work meanwhile.
pub(crate) async fn visit_slowly(
    store: &dyn Store,
    mut query: ItemQuery,
    mut visit: impl FnMut(&Item) + Send,
) -> Result<()> {
    loop {
        let start = store.env().now();
        let page = store.items(&query).await?;
        page.iter().for_each(&mut visit);
        let Some(last) = page.get(query.max - 1) else { return Ok(()) };
        query.after.clone_from(&last.key);
        sleep(start.elapsed() * PAUSE_FACTOR).await;
    }
}

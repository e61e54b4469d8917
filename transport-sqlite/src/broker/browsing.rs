//! Reads and deletes ready messages in their places.

use std::sync::Arc;

use postrider_core::browse::{Browsed, MAX_PAGE_BYTES, Place};

use super::{
    Tx,
    db::{Outcome, blob},
    entry::{Content, Entry},
};

impl Tx<'_> {
    /// The stamp of each place is the ID of the queue, because the positions of a new queue begin again.
    pub(crate) fn page(&mut self, name: &str, after: Place, max: u16) -> Outcome<Vec<Browsed>> {
        let id = self.existing("browse", name)?;
        let sql = "select properties, body, rank, position
            from postrider_broker_messages cross join postrider_broker_contents on id = content
            where queue = ?1 and holder = 0 and (rank, position) > (?2, ?3) order by rank, position limit ?4";
        let mut statement = self.db.connection.prepare_cached(sql)?;
        let mut rows = statement.query([id, after.rank, after.position, max.into()])?;
        let (mut page, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_PAGE_BYTES
            && let Some(row) = rows.next()?
        {
            bytes += blob(row, 0)?.len() + blob(row, 1)?.len();
            let Content { envelope, malformed, .. } = Content::read(row, name)?;
            let place = Place::new(row.get(2)?, row.get(3)?, id);
            page.push(Browsed::new(place, Arc::new(envelope), malformed.map(Arc::from)));
        }
        Ok(page)
    }

    /// Returns the number of deleted messages.
    pub(crate) fn delete_ready(&mut self, name: &str, places: &[Place]) -> Outcome<u64> {
        let (db, id) = (self.db, self.existing("delete", name)?);
        let mut entries = Vec::new();
        for place in places.iter().filter(|it| it.stamp == id) {
            entries.extend(Entry::take_at(db, id, place.rank, place.position)?);
        }
        entries.iter().try_for_each(|entry| entry.delete_content(db))?;
        self.update(id, |queue| {
            queue.count_out(&entries);
            Ok(())
        })?;
        Ok(entries.len() as u64)
    }
}

//! Reads and deletes ready messages in their places.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{
    Consumer, Result,
    browse::{Browsed, Browser, MAX_PAGE_BYTES, Place, reservation_options},
};

use crate::{InMemory, consumer::Deliveries};

#[async_trait]
impl Browser for InMemory {
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>> {
        self.0.ready("browse").await?;
        let queue = self.0.existing_queue("browse", queue)?;
        let (state, mut page, mut bytes) = (queue.lock(), Vec::new(), 0);
        let entries = state.ready().behind((after.rank, after.position));
        for ((rank, position), entry) in entries.take(max_messages.into()) {
            let place = Place::new(rank, position, queue.number.cast_signed());
            page.push(Browsed::new(place, Arc::clone(&entry.envelope), None));
            bytes += entry.weight;
            if bytes >= MAX_PAGE_BYTES {
                break;
            }
        }
        Ok(page)
    }

    async fn reserve(&self, queue: &str) -> Result<Consumer> {
        self.0.ready("reserve").await?;
        let consumer = self.0.consume(queue, &reservation_options())?;
        Ok(Consumer::new(Deliveries::new(self.0.clone(), consumer)))
    }

    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64> {
        self.0.ready("delete").await?;
        let queue = self.0.existing_queue("delete", queue)?;
        let own = places.iter().filter(|it| it.stamp == queue.number.cast_signed());
        Ok(self.broker().shared().update(&queue, |state, _| {
            own.map(|it| u64::from(state.drop_ready((it.rank, it.position)))).sum()
        }))
    }
}

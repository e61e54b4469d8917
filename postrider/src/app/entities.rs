//! The methods of the client for entities and their rows.

use std::sync::Arc;

use serde::Serialize;

use super::Postrider;
use crate::{Aggregate, Repository, Result, Rows, ViewRow, work_queue::to_metadata};

impl Postrider {
    /// Returns a client that adds metadata to its commands and saved events, such as the name of a user. A saga that it starts passes the
    /// metadata to its own commands, local steps and children.
    ///
    /// It is stored as the [`Origin`](crate::event_sourcing::Origin) of each resulting event, and a handler reads it from
    /// [`Context::command`](crate::Context::command). For a kept command, it counts towards the limit of the headers.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) if JSON cannot represent it in 64 KiB.
    pub fn with_metadata(&self, metadata: &impl Serialize) -> Result<Self> {
        let mut client = self.clone();
        client.metadata = Some(Arc::new(to_metadata(metadata)?));
        Ok(client)
    }

    /// Returns the repository of an entity type, to load, update or erase entities, and to read their history.
    ///
    /// It has the options of [`Aggregate::configure_repository`]. It stores the
    /// [origin](crate::event_sourcing::Origin) of each event: the metadata of this client, and the message of its handler.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    pub fn entities<A: Aggregate>(&self) -> Result<Repository<A>> {
        let entities = Repository::with_bus(self.store()?, self.outbox_bus())
            .with_origin(self.cause.clone(), self.metadata.clone())
            .with_client(self.clone());
        #[cfg(feature = "sealed")]
        let entities = entities.with_keyring(self.keyring().cloned());
        Ok(entities)
    }

    /// Returns the reader of the rows `R`. A service computes them if it has [`rows`](super::ServiceBuilder::rows).
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    pub fn rows<R: ViewRow>(&self) -> Result<Rows<R>> {
        Ok(Rows::new(self.store()?).within(self.cause.clone()))
    }
}

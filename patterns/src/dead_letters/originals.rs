//! Keeps dead letters as they were before an edit.

use std::collections::BTreeSet;

use postrider_core::{
    Address, Envelope, Error, ErrorKind, Headers, PublisherExt, PublisherOptions, Result, Topology,
};

use super::{
    DeadLetterFilter, DeadLetters, DeadMessage, observer::Observer, scan::Extent, search::Progress,
};
use crate::{
    io::{Need, declare_quietly},
    message::{format_time, headers, originals_queue},
};

impl DeadLetters {
    /// The dead letters as they were before each [edit](Self::redrive_edited), in the queue
    /// `{dead-letter queue}.postrider.originals`.
    ///
    /// They do not count as dead letters in metrics, counts or problems, and block no key. Only [`discard`](Self::discard) removes
    /// them, here or with their dead letter. A redrive publishes a copy, at the end of the queue in which the message failed.
    #[must_use]
    pub fn originals(&self) -> Self {
        let queue = originals_queue(&self.naming, &self.source_queue).name.to_string();
        Self { queue, is_originals: true, ..self.clone() }
    }

    /// Declares the queue of the [originals](Self::originals). Each edit does that; call it first to learn whether the
    /// original will be kept. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Unauthorized`] if the user may not create or read the queue, or a provisioned topology lacks it
    /// - the other errors of [`Transport::declare`](postrider_core::Transport::declare)
    pub async fn declare_originals(&self) -> Result<()> {
        Need::IMPORTING_DEAD_LETTERS.check(&*self.transport)?;
        let queue = originals_queue(&self.naming, &self.source_queue);
        let name = queue.name.to_string();
        let topology = Topology::new().queue(queue);
        // A queue that the user may not declare can be adopted without a proof that it exists.
        let info = match declare_quietly(&*self.transport, &self.naming, &topology).await {
            Ok(()) => self.transport.queue_info(&name).await,
            Err(error) => Err(error),
        };
        match info {
            Ok(Some(_)) => Ok(()),
            Err(error)
                if !matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::NotFound) =>
            {
                Err(error)
            }
            _ => {
                let why = format!(
                    "this connection may not create or read the queue '{name}'; create it, and permit reading it"
                );
                Err(Error::new(ErrorKind::Unauthorized, "keep the original", why))
            }
        }
    }

    pub(super) async fn has_originals(&self) -> Result<bool> {
        if self.is_originals {
            return Ok(false);
        }
        Need::READING_DEAD_LETTERS.check(&*self.transport)?;
        match self.transport.queue_info(&self.originals().queue).await {
            // Such a user has not stored any.
            Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(false),
            info => Ok(info?.is_some()),
        }
    }

    /// Deletes the originals with these message IDs.
    pub(super) async fn discard_originals(&self, ids: BTreeSet<String>) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let originals = Self {
            progress: Progress::default(),
            observer: Observer::default(),
            ..self.originals()
        };
        let filter = DeadLetterFilter::all().matching(move |dead| {
            dead.message().message_id.as_deref().is_some_and(|id| ids.contains(id))
        });
        let coverage = originals.remove(Extent::WholeQueue, &filter, |_| {}).await?.coverage;
        if coverage.is_complete() {
            return Ok(());
        }
        let why = format!(
            "the dead letters are deleted, but the originals of their edits may be left, so discard those; {coverage}"
        );
        Err(Error::new(ErrorKind::Unavailable, "discard", why)
            .with_context("queue", originals.queue))
    }

    /// Returns after the broker has confirmed the copy.
    pub(super) async fn keep_original(&self, dead: &DeadMessage) -> Result<()> {
        self.declare_originals().await?;
        // A copy loses the headers of the broker, which may be the only record of these facts.
        let mut facts = Headers::new();
        if let Some(queue) = self.origin(dead) {
            facts.set(headers::ORIGIN_QUEUE, queue);
        }
        if let Some(address) = dead.origin_address() {
            facts.set(headers::ORIGIN_EXCHANGE, address.exchange_name().to_owned());
            facts.set(headers::ORIGIN_KEY, address.routing_key().to_owned());
        }
        if let Some(time) = dead.dead_lettered_at() {
            facts.set(headers::DEAD_LETTERED_AT, format_time(time));
        }
        let mut copy = dead.message().republished(&facts, self.transport.capabilities());
        (copy.ttl, copy.durable) = (None, true);
        // Its own publisher, because a refusal can close the channel.
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        publisher.publish(Envelope::new(Address::queue(self.originals().queue), copy)).await
    }
}

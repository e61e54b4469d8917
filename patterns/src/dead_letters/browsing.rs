//! Reads a dead-letter queue in pages, and changes only the dead letters that are removed.

use std::{collections::VecDeque, mem};

use postrider_core::{
    Consumer, Result,
    browse::{Browsed, Browser, Place},
};

use super::{
    Coverage, DeadLetters, DeadMessage,
    scan::{Extent, Handle, Letter},
};

/// Pages grow, so that a search that ends early reads little, and a long one needs few requests.
const FIRST_PAGE: u16 = 16;
const MAX_PAGE: u16 = 1_024;

/// One request deletes so many dead letters. After a crash, they are redriven again.
const MAX_REMOVALS: usize = 64;

/// A scan that leaves the dead letters in their places.
pub(super) struct Browsing<'a> {
    dead_letters: &'a DeadLetters,
    browser: &'a dyn Browser,
    reservation: Option<Consumer>,
    page: VecDeque<Browsed>,
    page_size: u16,
    after: Place,
    /// The number of dead letters that it may still keep.
    window: u64,
    removals: Vec<Place>,
    /// Whether a dead letter was gone before its removal: after a purge, or if the reservation went with its connection. The
    /// page may then be outdated.
    is_overtaken: bool,
    coverage: Coverage,
}

impl<'a> Browsing<'a> {
    pub(super) fn new(
        dead_letters: &'a DeadLetters,
        browser: &'a dyn Browser,
        extent: Extent,
        coverage: Coverage,
        reservation: Option<Consumer>,
    ) -> Self {
        Self {
            dead_letters,
            browser,
            reservation,
            page: VecDeque::new(),
            page_size: FIRST_PAGE,
            after: Place::START,
            window: match extent {
                Extent::Window(window) => window.into(),
                Extent::WholeQueue => u64::MAX,
            },
            removals: Vec::new(),
            is_overtaken: false,
            coverage,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Letter>> {
        let wanted = self.coverage.unread.min(self.window);
        if wanted == 0 {
            return Ok(None);
        }
        if self.room() == 0 || self.page.is_empty() {
            self.flush().await?;
        }
        if self.is_overtaken {
            self.coverage.has_other_reader = true;
            return Ok(None);
        }
        if self.page.is_empty() {
            let size = u16::try_from(wanted).unwrap_or(u16::MAX).min(self.page_size);
            self.page = self.browser.page(&self.dead_letters.queue, self.after, size).await?.into();
            self.page_size = MAX_PAGE.min(4 * self.page_size);
        }
        let Some(Browsed { place, envelope, malformed, .. }) = self.page.pop_front() else {
            return self.explain_early_end().await.map(|()| None);
        };
        self.after = place;
        self.coverage.advance(&self.dead_letters.progress);
        Ok(Some(Letter {
            dead: DeadMessage::new(envelope),
            malformed,
            handle: Handle::Place(place),
        }))
    }

    /// The missing dead letters were removed, or a consumer has taken them. It returns them to the front, which was read.
    async fn explain_early_end(&mut self) -> Result<()> {
        let info = self.dead_letters.info().await?;
        if info.unsettled.is_some_and(|held| held > 0) || info.ready > self.coverage.read {
            self.coverage.has_other_reader = true;
        } else {
            self.coverage.unread = 0;
        }
        Ok(())
    }

    pub(super) const fn keep(&mut self) {
        self.window = self.window.saturating_sub(1);
    }

    pub(super) fn remove(&mut self, place: Place) {
        self.removals.push(place);
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        let places = mem::take(&mut self.removals);
        if !places.is_empty() {
            let deleted = self.browser.delete(&self.dead_letters.queue, &places).await?;
            self.is_overtaken |= deleted < places.len() as u64;
        }
        Ok(())
    }

    pub(super) fn skip_rest(&mut self) {
        self.coverage.unneeded += mem::take(&mut self.coverage.unread);
    }

    pub(super) const fn room(&self) -> usize {
        MAX_REMOVALS.saturating_sub(self.removals.len())
    }

    pub(super) async fn finish(mut self) -> Result<Coverage> {
        self.flush().await?;
        if self.reservation.take().is_some() {
            // The transport ends the reservation before its next operation.
            let _ended = self.dead_letters.count().await;
        }
        Ok(self.coverage)
    }
}

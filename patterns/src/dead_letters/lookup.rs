use std::collections::BTreeMap;

use postrider_core::{Error, ErrorKind, Result};

use super::{DeadLetterFilter, DeadLetters, DeadMessage, Fingerprint};
use crate::message::abbreviates;

const MAX_CANDIDATES: usize = 10;

/// The dead letters that one ID selects.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Found {
    /// The first of them.
    pub first: DeadMessage,
    /// The fingerprints of all of them, for [`DeadLetterFilter::once_each`]. Only a message ID can select several.
    pub fingerprints: Vec<Fingerprint>,
}

impl DeadLetters {
    /// [Searches](Self::search) the dead letters that match `filter` for IDs. Returns `None` for each ID that does not exist.
    /// Cancellation safe.
    ///
    /// An ID is a [fingerprint](DeadMessage::fingerprint), the [ID of a dead letter](DeadMessage::id), or a unique prefix
    /// of the latter. A prefix cannot end within a counter: `order-1` never selects `order-17`.
    ///
    /// A prefix can select another dead letter after the intended one is gone. Before a change, check
    /// [`DeadMessage::has_id`].
    ///
    /// A search for fingerprints [ends](Self::search_until) at its last match. Any other ID needs the whole queue, because
    /// several dead letters can have it.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for an ambiguous prefix, with its candidates
    /// - [`ErrorKind::Unavailable`] if the search was cut short before it found each complete ID
    /// - those of [`search`](Self::search)
    pub async fn find(
        &self,
        filter: &DeadLetterFilter,
        ids: &[&str],
    ) -> Result<Vec<Option<Found>>> {
        self.look_up(filter, ids, |lookup| lookup.has_fingerprint()).await
    }

    /// As [`find`](Self::find) for one ID, but [ends](Self::search_until) at the first dead letter with that whole ID. The
    /// [fingerprints](Found::fingerprints) of later ones may be missing. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`find`](Self::find).
    pub async fn find_first(&self, filter: &DeadLetterFilter, id: &str) -> Result<Option<Found>> {
        Ok(self.look_up(filter, &[id], |lookup| lookup.exact.is_some()).await?.pop().flatten())
    }

    async fn look_up(
        &self,
        filter: &DeadLetterFilter,
        ids: &[&str],
        is_done: fn(&Lookup<'_>) -> bool,
    ) -> Result<Vec<Option<Found>>> {
        let mut lookups: Vec<_> = ids.iter().map(|id| Lookup::new(id)).collect();
        let visit = |dead: &DeadMessage| {
            if filter.matches(dead) {
                let id = dead.id();
                lookups.iter_mut().for_each(|lookup| lookup.offer(&id, dead));
            }
            lookups.iter().all(is_done)
        };
        let coverage = self.search_until(visit).await?;
        let resolve = |lookup: Lookup<'_>| match lookup.exact {
            Some(found) => Ok(Some(found)),
            None if lookup.candidates.len() > 1 => Err(lookup.ambiguity()),
            None if coverage.is_complete() => Ok(lookup.candidates.into_values().next()),
            None => {
                let why = format!("cannot resolve the ID '{}': {coverage}", lookup.wanted);
                Err(Error::new(ErrorKind::Unavailable, "dead letters", why))
            }
        };
        lookups.into_iter().map(resolve).collect()
    }
}

struct Lookup<'a> {
    wanted: &'a str,
    fingerprint: Option<Fingerprint>,
    exact: Option<Found>,
    /// By their complete ID. One more than are listed.
    candidates: BTreeMap<String, Found>,
}

impl<'a> Lookup<'a> {
    fn new(wanted: &'a str) -> Self {
        Self { wanted, fingerprint: wanted.parse().ok(), exact: None, candidates: BTreeMap::new() }
    }

    fn offer(&mut self, id: &str, dead: &DeadMessage) {
        let new = || Found { first: dead.clone(), fingerprints: Vec::new() };
        let has_room = self.candidates.len() <= MAX_CANDIDATES;
        let found =
            if id == self.wanted || self.fingerprint.is_some_and(|it| it == dead.fingerprint()) {
                self.exact.get_or_insert_with(new)
            } else if has_room && abbreviates(self.wanted, id) {
                self.candidates.entry(id.to_owned()).or_insert_with(new)
            } else {
                return;
            };
        let by_message_id = dead.own_id().is_some_and(|id| id.starts_with(self.wanted));
        if by_message_id || found.fingerprints.is_empty() {
            found.fingerprints.push(dead.fingerprint());
        }
    }

    fn has_fingerprint(&self) -> bool {
        let found = self.exact.as_ref().zip(self.fingerprint);
        found.is_some_and(|(found, wanted)| found.fingerprints.contains(&wanted))
    }

    fn ambiguity(&self) -> Error {
        let mut ids: Vec<&str> = self.candidates.keys().map(String::as_str).collect();
        if let Some(last) = ids.get_mut(MAX_CANDIDATES) {
            *last = "and more";
        }
        let why = format!("the ID '{}' is ambiguous; it begins {}", self.wanted, ids.join(", "));
        Error::new(ErrorKind::Invalid, "dead letters", why)
    }
}

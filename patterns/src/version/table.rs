use std::collections::{BTreeMap, BTreeSet};

use super::{Accepts, Choice, Labelled, Tolerance};
use crate::codec::CodecError;

/// The handlers of a worker or server. Each message has at most one.
pub(crate) struct HandlerTable<H> {
    entries: Vec<(Accepts, H)>,
    /// Indices of entries, also by their former names.
    by_name: BTreeMap<String, Vec<usize>>,
}

impl<H> HandlerTable<H> {
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), by_name: BTreeMap::new() }
    }

    /// The error is a name that has an equally good handler already.
    pub(crate) fn insert(&mut self, accepts: Accepts, handler: H) -> Result<(), String> {
        let rank = |it: &Accepts, name| it.rank(name, accepts.version);
        let is_taken =
            |name| self.named(name).any(|(it, _)| rank(it, name) == rank(&accepts, name));
        if let Some(name) = accepts.names().find(|name| is_taken(name)) {
            return Err(name.to_owned());
        }
        for name in accepts.names() {
            self.by_name.entry(name.to_owned()).or_default().push(self.entries.len());
        }
        self.entries.push((accepts, handler));
        Ok(())
    }

    /// Returns what the handler with this current name and version accepts.
    pub(crate) fn accepts_mut(&mut self, name: &str, version: u32) -> Option<&mut Accepts> {
        let mut all = self.entries.iter_mut().map(|(accepts, _)| accepts);
        all.find(|it| it.name == name && it.version == version)
    }

    /// Returns the current and former names, sorted.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(String::as_str)
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(crate) fn known(&self, is_strict: bool) -> Known {
        let versions = |name: &str| {
            let all: BTreeSet<_> =
                self.named(name).flat_map(|(it, _)| &it.known).copied().collect();
            (name.to_owned(), (is_strict || all.len() > 1).then_some(all))
        };
        Known(self.names().map(versions).collect())
    }

    pub(crate) fn entries(&self) -> &[(Accepts, H)] {
        &self.entries
    }

    pub(crate) fn handlers_mut(&mut self) -> impl Iterator<Item = &mut H> {
        self.entries.iter_mut().map(|(_, handler)| handler)
    }

    pub(crate) fn named<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a (Accepts, H)> + Clone + use<'a, H> {
        let indices = self.by_name.get(name).map_or(&[][..], Vec::as_slice);
        indices.iter().map(|index| &self.entries[*index])
    }

    /// Returns `None` for an unknown name. The error is [`CodecError::UnknownVersion`].
    pub(crate) fn select(
        &self,
        message: Labelled<'_>,
        tolerance: &Tolerance,
    ) -> Result<Option<&(Accepts, H)>, CodecError> {
        let mut named = self.named(message.name);
        let choice = Choice::among(named.clone().map(|(it, _)| it), message, tolerance)?;
        Ok(named.find(|(it, _)| choice.includes(it, message.name)))
    }
}

/// The names that a table handles, each with its versions. `None` stands for any version that can be decoded.
#[derive(Debug)]
pub(crate) struct Known(BTreeMap<String, Option<BTreeSet<u32>>>);

impl Known {
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns each name with each of its versions.
    pub(crate) fn forms(&self) -> impl Iterator<Item = (&str, Option<u32>)> {
        self.0.iter().flat_map(|(name, versions)| {
            let known = versions.iter().flatten().map(|version| Some(*version));
            known.chain(versions.is_none().then_some(None)).map(|version| (name.as_str(), version))
        })
    }

    /// An unknown `version` counts as one that it has.
    pub(crate) fn has(&self, name: &str, version: Option<u32>) -> bool {
        let has_version = |known: &Option<BTreeSet<u32>>| {
            known.as_ref().zip(version).is_none_or(|(known, it)| known.contains(&it))
        };
        self.0.get(name).is_some_and(has_version)
    }
}

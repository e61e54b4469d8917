use std::{fmt, iter::once};

use serde::de::DeserializeOwned;

use super::Earlier;
use crate::codec::{CodecError, Limits, Payload};

/// The names and versions that a message type reads, for tools that are generic over events, tasks and requests.
pub struct Versions<T> {
    pub(super) name: &'static str,
    pub(crate) former_names: &'static [&'static str],
    current: u32,
    earlier: fn() -> Earlier<T>,
    read: fn(Payload<'_>) -> Result<T, CodecError>,
}

impl<T: DeserializeOwned> Versions<T> {
    pub(crate) const fn new(
        name: &'static str,
        former_names: &'static [&'static str],
        current: u32,
        earlier: fn() -> Earlier<T>,
    ) -> Self {
        Self { name, former_names, current, earlier, read: |data| data.read() }
    }

    pub(crate) const fn reading(self, read: fn(Payload<'_>) -> Result<T, CodecError>) -> Self {
        Self { read, ..self }
    }

    /// For a handler that is added by its name.
    pub(crate) const fn first() -> Self {
        Self::new("", &[], 1, Earlier::none)
    }
}

impl<T> Versions<T> {
    /// Returns the name under which the type is sent.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Returns its name, and then its former names.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        names(self.name, self.former_names)
    }

    /// Returns the version in which the type is sent.
    #[must_use]
    pub const fn current(self) -> u32 {
        self.current
    }

    /// Decodes data without an envelope, and converts it if it has an earlier version.
    ///
    /// # Errors
    ///
    /// [`CodecError::UnknownVersion`], and the errors of [`Codec::decode`](crate::Codec::decode).
    pub fn decode(self, version: u32, content_type: &str, data: &[u8]) -> Result<T, CodecError> {
        if !self.known().contains(&version) {
            return Err(self.unknown(version));
        }
        self.read(version, Payload::alone(Some(content_type), data, Limits::default()))
    }

    /// In ascending order.
    pub(crate) fn known(self) -> Vec<u32> {
        let mut versions = (self.earlier)().versions;
        versions.push(self.current);
        versions
    }

    /// A type without an earlier form reads any version. The caller decides whether it may.
    pub(crate) fn read(self, version: u32, data: Payload<'_>) -> Result<T, CodecError> {
        if version == self.current {
            return (self.read)(data);
        }
        let Earlier { versions, convert } = (self.earlier)();
        match convert {
            Some(convert) if versions.contains(&version) => convert(version, data),
            Some(_) => Err(self.unknown(version)),
            None => (self.read)(data),
        }
    }

    pub(crate) fn unknown(self, version: u32) -> CodecError {
        CodecError::UnknownVersion {
            message_type: self.name.to_owned(),
            version,
            known: self.known(),
        }
    }

    /// Call it in a constant, so that the build fails.
    pub(crate) const fn assert_follows<Old>(self, old: Versions<Old>) {
        assert!(old.current < self.current, "a type needs a higher version than its earlier form");
        assert!(
            self.has_names(&[old.name]) && self.has_names(old.former_names),
            "the earlier form has another name; add that to `formerly`, or `FORMER_NAMES`, of the later type"
        );
    }

    const fn has_names(self, names: &[&str]) -> bool {
        let [first, rest @ ..] = names else { return true };
        (contains(&[self.name], first) || contains(self.former_names, first))
            && self.has_names(rest)
    }
}

/// Returns each name once.
pub(super) fn names<'a>(name: &'a str, former: &'a [&'a str]) -> impl Iterator<Item = &'a str> {
    let is_new =
        move |index: &usize| former[*index] != name && !former[..*index].contains(&former[*index]);
    once(name).chain((0..former.len()).filter(is_new).map(|index| former[index]))
}

/// Constants cannot compare texts with `==`.
const fn contains(names: &[&str], name: &str) -> bool {
    let [first, rest @ ..] = names else { return false };
    let (mut left, mut right) = (first.as_bytes(), name.as_bytes());
    while let ([a, left_rest @ ..], [b, right_rest @ ..]) = (left, right)
        && *a == *b
    {
        (left, right) = (left_rest, right_rest);
    }
    (left.is_empty() && right.is_empty()) || contains(rest, name)
}

impl<T> Clone for Versions<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Versions<T> {}

impl<T> fmt::Debug for Versions<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Versions").field(&self.name).field(&self.known()).finish()
    }
}

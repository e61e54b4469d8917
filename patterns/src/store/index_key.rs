//! The parts of the index keys of tasks and sagas. They are a stored format.

use chrono::{DateTime, Utc};

/// The size of a [name](IndexKey::name), and of a [time](IndexKey::time).
pub(crate) const PART: usize = 8;

/// An index key, or its beginning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IndexKey(pub(crate) Vec<u8>);

impl IndexKey {
    pub(crate) fn new() -> Self {
        Self(Vec::with_capacity(4 * PART))
    }

    /// Adds a hash. Two names can share one, so a reader must check what it finds.
    pub(crate) fn name(mut self, name: &str) -> Self {
        self.0.extend_from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..PART]);
        self
    }

    pub(crate) fn letter(mut self, letter: u8) -> Self {
        self.0.push(letter);
        self
    }

    /// Adds whole milliseconds, which all records keep.
    pub(crate) fn time(self, time: DateTime<Utc>) -> Self {
        self.millis(time.timestamp_millis())
    }

    pub(crate) fn millis(mut self, millis: i64) -> Self {
        // Without its sign, the bytes of a number sort as the number does.
        self.0.extend_from_slice(&(millis ^ i64::MIN).to_be_bytes());
        self
    }

    /// Returns the milliseconds with which a key ends.
    pub(crate) fn last_millis(key: &[u8]) -> i64 {
        key.last_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes) ^ i64::MIN)
    }
}

impl AsRef<[u8]> for IndexKey {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_their_stored_form_and_sort_by_time() {
        let key = IndexKey::new().name("").letter(b'q').millis(258);
        assert_eq!(key.0, b"\xaf\x13\x49\xb9\xf5\xf9\xa1\xa6q\x80\0\0\0\0\0\x01\x02");
        let times = [i64::MIN, -1, 0, 255, 256, i64::MAX];
        let keys = times.map(|millis| IndexKey::new().millis(millis).0);
        assert!(keys.is_sorted());
        assert_eq!(keys.map(|key| IndexKey::last_millis(&key)), times);
    }
}

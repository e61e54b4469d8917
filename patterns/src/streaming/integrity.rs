use std::{fmt, str::FromStr};

/// CRC-32C (Castagnoli, RFC 3720 appendix B.4).
pub(super) fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// The BLAKE3 hash of a payload. Its text form is lowercase hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ContentHash([u8; 32]);

impl ContentHash {
    /// Hashes `bytes`.
    ///
    /// # Example
    ///
    /// ```
    /// use postrider::streaming::ContentHash;
    ///
    /// let hash = ContentHash::of(b"");
    /// let expected = "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262";
    /// assert_eq!(hash.to_string(), expected);
    /// assert_eq!(expected.parse(), Ok(hash));
    /// ```
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(blake3::hash(bytes).into())
    }

    /// Returns the 32 bytes of the hash.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&blake3::Hash::from_bytes(self.0).to_hex())
    }
}

impl FromStr for ContentHash {
    type Err = NoContentHash;

    fn from_str(text: &str) -> Result<Self, NoContentHash> {
        blake3::Hash::from_hex(text).map(|hash| Self(hash.into())).map_err(|_| NoContentHash)
    }
}

/// The text is not a [`ContentHash`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a BLAKE3 hash: expected 64 hexadecimal digits")]
pub struct NoContentHash;

#[derive(Debug, Clone, Default)]
pub(super) struct Hasher(blake3::Hasher);

impl Hasher {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(super) fn current(&self) -> ContentHash {
        ContentHash(self.0.finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_castagnoli_checksums() {
        // RFC 3720, appendix B.4: 32 bytes of zeros, of ones, and rising.
        assert_eq!(checksum(&[0; 32]), 0x8a91_36aa);
        assert_eq!(checksum(&[0xff; 32]), 0x62a8_ab43);
        let rising: Vec<u8> = (0..32).collect();
        assert_eq!(checksum(&rising), 0x46dd_794e);
    }

    #[test]
    fn hashes_incrementally() {
        let mut hasher = Hasher::default();
        assert_eq!(hasher.current(), ContentHash::of(b""));
        hasher.update(b"pay");
        hasher.update(b"load");
        assert_eq!(hasher.current(), ContentHash::of(b"payload"));
        assert_eq!("af13".parse::<ContentHash>(), Err(NoContentHash));
    }
}

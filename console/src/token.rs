//! A secret that is compared in constant time, and never printed.

use std::{fmt, hint::black_box};

use postrider_core::Env;

#[derive(Clone)]
pub(crate) struct Token(String);

impl Token {
    pub(crate) const fn new(text: String) -> Self {
        Self(text)
    }

    /// Never uses the `Env` of the transport, whose numbers may follow from a seed.
    pub(crate) fn random() -> Self {
        Self([(); 4].map(|()| format!("{:016x}", Env::system().random())).concat())
    }

    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }

    /// The duration depends only on the length of `guess`.
    pub(crate) fn matches(&self, guess: &str) -> bool {
        let pairs = guess.bytes().zip(self.0.bytes().cycle());
        let lengths = guess.len() ^ self.0.len();
        pairs.fold(lengths, |differences, (a, b)| black_box(differences | usize::from(a ^ b))) == 0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

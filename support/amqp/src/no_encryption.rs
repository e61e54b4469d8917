//! Replaces `encryption.rs` in builds without the feature `tls`.

use std::io;

use postrider_core::{Error, ErrorKind, Result};
use tokio::net::TcpStream;

use crate::{Stream, Tls};

/// The encryption of a connection, which this build does not support.
#[derive(Debug, Clone)]
pub enum Encryption {}

impl Encryption {
    /// Returns an error.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`].
    pub fn new(_: &Tls, _: &str) -> Result<Self> {
        let why = "this build does not support encrypted connections; enable the feature 'tls'";
        Err(Error::new(ErrorKind::Unsupported, "connect", why))
    }

    pub(crate) const fn for_host(&self, _: &str) -> Result<Self> {
        match *self {}
    }

    #[allow(clippy::unused_async)] // As in `encryption.rs`.
    pub(crate) async fn wrap(&self, _: TcpStream) -> Result<Box<dyn Stream>> {
        match *self {}
    }
}

pub(crate) const fn explain(_: &io::Error) -> Option<(ErrorKind, String)> {
    None
}

#[cfg(test)]
mod tests {
    use postrider_core::ErrorKind;

    use crate::{Encryption, Tls};

    #[test]
    fn refuses_encryption_and_names_the_feature() {
        let error = Encryption::new(&Tls::default(), "localhost").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("enable the feature 'tls'"), "{error}");
    }
}

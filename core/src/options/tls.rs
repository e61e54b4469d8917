use std::{error::Error, fmt, path::PathBuf};

use crate::connection::{Callback, Identity, IdentitySource};

/// Certificates for encrypted connections. Requires the feature `tls` of the transport.
///
/// # Example: a private certificate authority and a client certificate
///
/// ```no_run
/// use postrider_core::options::Tls;
///
/// # fn main() -> std::io::Result<()> {
/// let tls = Tls::default()
///     .with_authorities(std::fs::read_to_string("ca.pem")?)
///     .with_identity(std::fs::read("client.pem")?, std::fs::read("client.key")?);
/// # Ok(()) }
/// ```
///
/// To log in with the client certificate instead of a password, add `?auth_mechanism=external` to
/// the URL.
#[derive(Clone, Default)]
pub struct Tls {
    authorities: Option<String>,
    /// Read again for each connection, in addition to `authorities`.
    #[doc(hidden)]
    pub authorities_file: Option<PathBuf>,
    identity: Option<Identity>,
    /// Replaces `identity`.
    #[doc(hidden)]
    pub identity_callback: Option<Callback<Identity>>,
    /// Replaces `identity` and the callback.
    #[doc(hidden)]
    pub certificate_file: Option<PathBuf>,
    /// Default: `certificate_file`.
    #[doc(hidden)]
    pub key_file: Option<PathBuf>,
}

impl Tls {
    /// Adds trusted certificate authorities in PEM to those of the platform.
    #[must_use]
    pub fn with_authorities(mut self, pem: impl Into<String>) -> Self {
        let authorities = self.authorities.get_or_insert_default();
        authorities.push_str(&pem.into());
        authorities.push('\n');
        self
    }

    /// Sets a client certificate and its key, in PEM. The client's own certificate is the first of
    /// the chain. The key is an unencrypted PKCS #8, PKCS #1 or SEC 1 key.
    #[must_use]
    pub fn with_identity(mut self, pem: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.identity = Some((pem.into(), key.into()));
        self
    }

    /// Reads the client certificate and its key from PEM files before each attempt to connect. Both paths may be the same.
    /// Takes precedence over a callback and over [`with_identity`](Self::with_identity), which describes the format. In the
    /// URL: `client_certificate` and `client_key`.
    #[must_use]
    pub fn with_identity_files(mut self, pem: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.certificate_file, self.key_file) = (Some(pem.into()), Some(key.into()));
        self
    }

    /// Gets the client certificate and its key, in this order, from `callback` before each attempt to connect. Takes
    /// precedence over [`with_identity`](Self::with_identity), which describes the format. Failures are handled as in
    /// [`Options::with_credentials`](super::Options::with_credentials).
    #[must_use]
    pub fn with_identity_callback<F>(
        mut self,
        callback: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(Vec<u8>, Vec<u8>), Box<dyn Error + Send + Sync>>>,
        F: Send + 'static,
    {
        self.identity_callback = Some(Callback::new(callback));
        self
    }

    pub(super) fn identity_source(&self) -> Option<IdentitySource> {
        let files = |certificate| IdentitySource::Files { certificate, key: self.key_file.clone() };
        (self.certificate_file.clone().map(files))
            .or_else(|| self.identity_callback.clone().map(IdentitySource::Callback))
            .or_else(|| self.identity.clone().map(IdentitySource::Fixed))
    }

    /// Returns whether neither authorities nor a client certificate are set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.authorities.is_none()
            && self.authorities_file.is_none()
            && self.identity.is_none()
            && self.identity_callback.is_none()
            && self.certificate_file.is_none()
    }

    /// The additional certificate authorities, in PEM.
    #[must_use]
    pub fn authorities(&self) -> Option<&str> {
        self.authorities.as_deref()
    }

    /// The client certificate chain and its key from [`with_identity`](Self::with_identity), in PEM.
    #[must_use]
    pub fn identity(&self) -> Option<(&[u8], &[u8])> {
        self.identity.as_ref().map(|(chain, key)| (&**chain, &**key))
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("authorities", &self.authorities.is_some())
            .field("identity", &self.identity.is_some())
            .field("certificate_file", &self.certificate_file)
            .finish_non_exhaustive()
    }
}

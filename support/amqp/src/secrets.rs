//! The credentials and certificates that are read again for each connection.

use std::fmt;

use postrider_core::{
    Error, ErrorKind, Result,
    connection::{Identity, Login, read_once},
};

use crate::{Options, Tls};

/// The current values of the callbacks and files in [`Options`]. `None` leaves the value of the URL or of [`Tls`].
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Secrets {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    identity: Option<Identity>,
    authorities: Option<String>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

impl Secrets {
    pub(crate) async fn read(options: &Options, is_encrypted: bool) -> Result<Self> {
        let sources = options.secret_sources();
        let Login { user, password } = sources.login(options.connect_timeout).await?;
        let mut secrets = Self { user, password, ..Self::default() };
        if is_encrypted {
            if options.tls.certificate_file.is_none() && options.tls.key_file.is_some() {
                let why = "client_key in the URL needs client_certificate";
                return Err(Error::new(ErrorKind::Invalid, "connect", why));
            }
            // The first configuration has a fixed identity already.
            if options.tls.certificate_file.is_some() || options.tls.identity_callback.is_some() {
                secrets.identity = sources.identity(options.connect_timeout).await?;
            }
            secrets.authorities = new_authorities(&options.tls).await;
        }
        Ok(secrets)
    }

    /// Returns `tls` with these certificates, or `None` if they add nothing.
    pub(crate) fn added_to(&self, tls: &Tls) -> Option<Tls> {
        if self.identity.is_none() && self.authorities.is_none() {
            return None;
        }
        let mut tls = tls.clone();
        if let Some((chain, key)) = self.identity.clone() {
            tls = tls.with_identity(chain, key);
        }
        if let Some(pem) = &self.authorities {
            tls = tls.with_authorities(pem);
        }
        Some(tls)
    }
}

/// The authorities that the file had at the start stay trusted, so it may be missing later.
async fn new_authorities(tls: &Tls) -> Option<String> {
    let pem = read_once(tls.authorities_file.as_ref()?).await.ok()?;
    Some(pem).filter(|pem| !tls.authorities().is_some_and(|known| known.contains(pem)))
}

//! The credentials and certificates that are read again for each connection.

use std::fmt;

use postrider_core::{Error, ErrorKind, Result};

use crate::{
    Credentials, Options, Tls,
    source::{read_file, read_line, read_once},
    tls::Identity,
};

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
        let mut secrets = Self::default();
        if let Some(path) = &options.password_file {
            secrets.password = Some(read_line("password_file", path).await?);
        } else if let Some(callback) = &options.credentials {
            let Credentials { user, password } =
                callback.call("credentials", options.connect_timeout).await?;
            // SASL PLAIN separates its fields with NUL.
            if user.iter().chain([&password]).any(|text| text.contains('\0')) {
                return Err(invalid("the credentials of the callback contain a NUL character"));
            }
            (secrets.user, secrets.password) = (user, Some(password));
        }
        if let Some(path) = &options.user_file {
            secrets.user = Some(read_line("user_file", path).await?);
        }
        if is_encrypted {
            secrets.identity = identity(options).await?;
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

async fn identity(options: &Options) -> Result<Option<Identity>> {
    let Tls { certificate_file, key_file, identity_callback, .. } = &options.tls;
    match (certificate_file, key_file, identity_callback) {
        (Some(certificate), key, _) => {
            let chain = read_file("client_certificate", certificate).await?;
            let key = match key {
                Some(key) => read_file("client_key", key).await?,
                None => chain.clone(),
            };
            Ok(Some((chain.into(), key.into())))
        }
        (None, Some(_), _) => Err(invalid("client_key in the URL needs client_certificate")),
        (None, None, Some(callback)) => {
            callback.call("client certificate", options.connect_timeout).await.map(Some)
        }
        (None, None, None) => Ok(None),
    }
}

/// The authorities that the file had at the start stay trusted, so it may be missing later.
async fn new_authorities(tls: &Tls) -> Option<String> {
    let pem = read_once(tls.authorities_file.as_ref()?).await.ok()?;
    Some(pem).filter(|pem| !tls.authorities().is_some_and(|known| known.contains(pem)))
}

fn invalid(why: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why)
}

#[cfg(test)]
mod tests {
    use std::{fs, future::pending};

    use postrider_core::connection::may_pass;

    use super::*;

    async fn read_password(content: Option<&[u8]>) -> Result<String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        if let Some(content) = content {
            fs::write(&path, content).unwrap();
        }
        let options = Options::default().with_password_file(path);
        Ok(Secrets::read(&options, false).await?.password.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn reads_a_password_as_editors_save_it() {
        for content in [" pä%ss ", " pä%ss \n", " pä%ss \r\n\r\n", "\u{feff} pä%ss \r\n"] {
            assert_eq!(read_password(Some(content.as_bytes())).await.unwrap(), " pä%ss ");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn explains_an_unusable_file_without_its_content() {
        for (content, reason, is_missing) in [
            (None, "cannot read password_file '", true),
            (Some(&b"\r\n"[..]), "is empty", true),
            (Some(b"anna\ns3cret\n"), "one line", false),
            (Some(b"s3cret\0"), "one line", false),
            (Some(b"\xff\xfes3cret"), "UTF-8", false),
        ] {
            let error = read_password(content).await.unwrap_err();
            assert_eq!((error.kind(), may_pass(&error)), (ErrorKind::Invalid, is_missing));
            assert!(error.message().contains(reason), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_callback_is_an_outage() {
        let options = Options::default;
        for (options, reason) in [
            (options().with_credentials(|| async { Err("sealed".into()) }), "failed: sealed"),
            (options().with_credentials(|| async { panic!("a bug") }), "panicked"),
            (options().with_credentials(pending), "did not return within 10s"),
        ] {
            let error = Secrets::read(&options, false).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            assert!(error.message().ends_with(reason), "{error}");
        }
    }
}

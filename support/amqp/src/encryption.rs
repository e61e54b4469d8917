//! Encryption with rustls. The TLS handshake precedes all AMQP data, as RabbitMQ requires.

use std::{error, fmt, io, sync::Arc};

use postrider_core::{Error, ErrorKind, Result};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Stream, Tls, socket::connect_error};

/// The TLS configuration of a connection.
#[derive(Clone)]
pub struct Encryption {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryption").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Encryption {
    /// Reads and checks the certificates for a connection to `host`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a certificate, a key or the host name is invalid.
    pub fn new(tls: &Tls, host: &str) -> Result<Self> {
        Ok(Self { name: server_name(host)?, connector: client_config(tls)?.into() })
    }

    /// Returns the same certificates for a connection to another host.
    pub(crate) fn for_host(&self, host: &str) -> Result<Self> {
        Ok(Self { name: server_name(host)?, connector: self.connector.clone() })
    }

    pub(crate) async fn wrap(&self, socket: TcpStream) -> Result<Box<dyn Stream>> {
        let connecting = self.connector.connect(self.name.clone(), socket);
        Ok(Box::new(connecting.await.map_err(connect_error)?))
    }
}

fn client_config(tls: &Tls) -> Result<Arc<ClientConfig>> {
    let provider = CryptoProvider::get_default().cloned();
    #[allow(deprecated, reason = "the other provider needs a large build of C code")]
    let provider = provider.unwrap_or_else(|| Arc::new(ring::default_provider()));
    let unusable = |error: rustls::Error| invalid(format!("cannot configure TLS: {error}"));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_root_certificates(trusted(tls.authorities())?);
    let config = match tls.identity() {
        Some((chain, key)) => {
            let chain = certificates("client certificate", chain)?;
            config.with_client_auth_cert(chain, private_key(key)?).map_err(|error| {
                invalid(format!("the client certificate or its key is invalid: {error}"))
            })?
        }
        None => config.with_no_client_auth(),
    };
    Ok(Arc::new(config))
}

fn server_name(host: &str) -> Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned())
        .map_err(|_| invalid("the host name is invalid for a TLS certificate"))
}

fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why.into())
}

fn trusted(authorities: Option<&str>) -> Result<RootCertStore> {
    let mut trusted = RootCertStore::empty();
    let given = authorities.map(|pem| certificates("authorities", pem.as_bytes())).transpose()?;
    for authority in given.into_iter().flatten() {
        trusted
            .add(authority)
            .map_err(|error| invalid(format!("a certificate authority is invalid: {error}")))?;
    }
    // Containers often have no platform certificates.
    let platform = rustls_native_certs::load_native_certs();
    trusted.add_parsable_certificates(platform.certs);
    if !trusted.is_empty() {
        return Ok(trusted);
    }
    let why = platform.errors.first().map_or_else(String::new, |error| format!(": {error}"));
    Err(invalid(format!(
        "the platform has no trusted certificates; add `?ca_certificate=PATH` to the URL{why}"
    )))
}

fn certificates(source: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    // The parser's errors repeat the input, possibly the private key.
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match read {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(invalid(format!("the PEM of the {source} contains no certificate"))),
        Err(_) => Err(invalid(format!("the PEM of the {source} is invalid"))),
    }
}

fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| invalid("the PEM of the client key contains no unencrypted private key"))
}

/// Returns `None` for other errors.
pub(crate) fn explain(error: &io::Error) -> Option<(ErrorKind, String)> {
    let tls = error.get_ref().and_then(|inner| {
        let inner: &(dyn error::Error + 'static) = inner;
        inner.downcast_ref::<rustls::Error>()
    })?;
    Some(match tls {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => (
            ErrorKind::Unauthorized,
            "the certificate authority of the broker is not trusted; \
             add `?ca_certificate=PATH` to the URL, or use `Tls::with_authorities`"
                .to_owned(),
        ),
        rustls::Error::InvalidCertificate(why) => {
            (ErrorKind::Unauthorized, format!("the certificate of the broker is invalid: {why}"))
        }
        rustls::Error::AlertReceived(
            alert @ (AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRequired
            | AlertDescription::UnknownCA
            | AlertDescription::AccessDenied),
        ) => (
            ErrorKind::Unauthorized,
            format!("the broker rejected the client certificate, or requires one: {alert:?}"),
        ),
        rustls::Error::InvalidMessage(_) => (
            ErrorKind::Unsupported,
            "the server does not use TLS on this port; connect to its TLS port".to_owned(),
        ),
        other => (ErrorKind::Unsupported, format!("the TLS handshake failed: {other}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Valid PEM that contains neither a certificate nor a key.
    const INVALID_PEM: &str = "-----BEGIN CERTIFICATE-----\nczNjcmV0\n-----END CERTIFICATE-----\n";

    #[track_caller]
    fn assert_invalid(tls: &Tls, why: &str) {
        let error = client_config(tls).expect_err(why);
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.message().contains(why), "{error}");
        let output = format!("{error} {error:?} {tls:?}");
        assert!(!output.contains("s3cret") && !output.contains("czNjcmV0"), "{output}");
    }

    #[test]
    fn rejects_invalid_authorities() {
        for (pem, why) in [
            ("", "authorities contains no certificate"),
            ("s3cret", "authorities contains no certificate"),
            ("-----BEGIN CERTIFICATE-----\ns3cret", "authorities is invalid"),
            ("-----BEGIN CERTIFICATE----- s3cret", "authorities is invalid"),
            (INVALID_PEM, "a certificate authority is invalid"),
        ] {
            assert_invalid(&Tls::default().with_authorities(pem), why);
        }
    }

    #[test]
    fn rejects_an_invalid_identity_without_exposing_its_key() {
        for (chain, key, why) in [
            ("s3cret", "s3cret", "client certificate contains no certificate"),
            ("-----BEGIN CERTIFICATE----- s3cret", "s3cret", "client certificate is invalid"),
            (INVALID_PEM, "s3cret", "client key contains no unencrypted private key"),
            (
                INVALID_PEM,
                "-----BEGIN PRIVATE KEY----- s3cret",
                "client key contains no unencrypted private key",
            ),
            (INVALID_PEM, INVALID_PEM, "client key contains no unencrypted private key"),
            (
                INVALID_PEM,
                "-----BEGIN PRIVATE KEY-----\nczNjcmV0\n-----END PRIVATE KEY-----\n",
                "the client certificate or its key is invalid",
            ),
        ] {
            assert_invalid(&Tls::default().with_identity(chain, key), why);
        }
    }

    #[test]
    fn rejects_an_invalid_host_name() {
        let error = server_name("-").unwrap_err();
        assert!(error.message().contains("host name is invalid"), "{error}");
    }
}

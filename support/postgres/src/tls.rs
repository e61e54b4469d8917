//! Encryption with rustls.

use std::{
    fmt::Display,
    fs,
    sync::{Arc, Mutex, PoisonError},
};

use postrider_core::{Error, ErrorKind, Result, connection};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{self, CryptoProvider},
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName, UnixTime,
        pem::{self, PemObject},
    },
    server::ParsedCertificate,
};
use tokio::task::spawn_blocking;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::url::{Identity, Url, Verification};

pub(crate) type Tls = MakeRustlsConnect;

/// Follows the changes of the certificates.
pub(crate) struct Connector(Arc<Shared>);

struct Shared {
    verification: Verification,
    identity: Option<Identity>,
    /// The last usable configuration, with its sources. Building one takes long, because it reads the platform's authorities.
    last: Mutex<(Contents, Tls)>,
}

/// The files of the URL, and the identity that the program provides.
type Contents = (Vec<Option<Vec<u8>>>, Option<connection::Identity>);

impl Connector {
    /// Fails if a file is unusable.
    pub(crate) fn new(url: &Url) -> Result<Self> {
        let verification = url.verification.clone();
        let identity = url.identity.clone();
        let files = read_files(&verification, identity.as_ref());
        let tls = configure(&verification, identity.as_ref(), None)?;
        Ok(Self(Arc::new(Shared {
            verification,
            identity,
            last: Mutex::new(((files, None), tls)),
        })))
    }

    /// Returns the configuration for a new connection. If the files are unusable, that is the last one, with the reason.
    /// A renewal replaces them one after the other, and a program may delete them after its start.
    pub(crate) async fn current(
        &self,
        provided: Option<connection::Identity>,
    ) -> Result<(Tls, Option<Error>)> {
        let shared = Arc::clone(&self.0);
        let refreshed = spawn_blocking(move || shared.refresh(provided)).await;
        refreshed
            .map_err(|_| Error::new(ErrorKind::Unavailable, "connect", "the runtime is stopping"))?
    }
}

impl Shared {
    fn refresh(&self, provided: Option<connection::Identity>) -> Result<(Tls, Option<Error>)> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = (read_files(&self.verification, self.identity.as_ref()), provided);
        if contents != last.0 {
            match configure(&self.verification, self.identity.as_ref(), contents.1.as_ref()) {
                Ok(tls) => *last = (contents, tls),
                // The first configuration lacks the provided identity.
                Err(error) if contents.1.is_some() && last.0.1.is_none() => return Err(error),
                Err(error) => return Ok((last.1.clone(), Some(error))),
            }
        }
        Ok((last.1.clone(), None))
    }
}

fn read_files(verification: &Verification, identity: Option<&Identity>) -> Vec<Option<Vec<u8>>> {
    let authorities = match verification {
        Verification::None => None,
        Verification::Authority { authorities } => Some(authorities),
        Verification::Full { authorities } => authorities.as_ref(),
    };
    let own = identity.into_iter().flat_map(|it| [&it.certificate, &it.key]);
    own.chain(authorities).map(|path| fs::read(path).ok()).collect()
}

fn configure(
    verification: &Verification,
    identity: Option<&Identity>,
    provided: Option<&connection::Identity>,
) -> Result<Tls> {
    let provider = CryptoProvider::get_default().cloned();
    #[allow(deprecated, reason = "the other provider needs a large build of C code")]
    let provider = provider.unwrap_or_else(|| Arc::new(crypto::ring::default_provider()));
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(format!("cannot configure TLS: {error}")))?;
    let any_name = |authorities| Arc::new(AnyName { provider, authorities });
    let config = match verification {
        Verification::None => config.dangerous().with_custom_certificate_verifier(any_name(None)),
        Verification::Authority { authorities } => {
            let mut trusted = RootCertStore::empty();
            trust(&mut trusted, authorities)?;
            config.dangerous().with_custom_certificate_verifier(any_name(Some(trusted)))
        }
        Verification::Full { authorities } => {
            let mut trusted = RootCertStore::empty();
            trusted.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if let Some(path) = authorities {
                trust(&mut trusted, path)?;
            }
            config.with_root_certificates(trusted)
        }
    };
    let mut config = match (identity, provided) {
        (None, None) => config.with_no_client_auth(),
        (None, Some((chain, key))) => {
            let failed = |cause: &dyn Display| {
                invalid(format!("cannot use the client certificate: {cause}"))
            };
            let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
            let chain = chain.map_err(|_| failed(&"it is not in PEM"))?;
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|_| failed(&"it has no unencrypted key in PEM"))?;
            config.with_client_auth_cert(chain, key).map_err(|error| failed(&error))?
        }
        (Some(Identity { certificate, key: path }), _) => {
            let chain = certificates("sslcert", certificate)?;
            let key = PrivateKeyDer::from_pem_file(path).map_err(|error| match error {
                pem::Error::NoItemsFound => {
                    unusable("sslkey", path, "it has no unencrypted key in PEM")
                }
                error => unreadable("sslkey", path, error),
            })?;
            config
                .with_client_auth_cert(chain, key)
                .map_err(|error| unusable("sslkey", path, error))?
        }
    };
    // `sslnegotiation=direct` needs it.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

fn trust(trusted: &mut RootCertStore, path: &str) -> Result<()> {
    let mut authorities = certificates("sslrootcert", path)?.into_iter();
    authorities
        .try_for_each(|authority| trusted.add(authority))
        .map_err(|error| unusable("sslrootcert", path, error))
}

fn certificates(parameter: &str, path: &str) -> Result<Vec<CertificateDer<'static>>> {
    match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(all) if all.is_empty() => Err(unusable(parameter, path, "it has no certificate in PEM")),
        all => all.map_err(|error| unreadable(parameter, path, error)),
    }
}

/// Keeps the error of a missing file, for which `wait_for_broker` waits.
fn unreadable(parameter: &str, path: &str, cause: pem::Error) -> Error {
    let error = unusable(parameter, path, &cause);
    match cause {
        pem::Error::Io(cause) => error.with_source(cause),
        _ => error,
    }
}

fn unusable(parameter: &str, path: &str, cause: impl Display) -> Error {
    invalid(format!("cannot use the file of `{parameter}`: {cause}")).with_context("path", path)
}

fn invalid(reason: String) -> Error {
    Error::new(ErrorKind::Invalid, "connect", reason)
}

/// Accepts a certificate for any name, as libpq does for `sslmode=verify-ca`, or without authorities for `require`.
#[derive(Debug)]
struct AnyName {
    provider: Arc<CryptoProvider>,
    authorities: Option<RootCertStore>,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(authorities) = &self.authorities {
            let certificate = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                authorities,
                intermediates,
                now,
                algorithms,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

//! Configures TLS for a client certificate that the program provides. The library reads certificates only from files.

use std::{fmt::Display, path::Path, sync::Arc};

use async_nats::rustls::{
    ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use postrider_core::{Error, ErrorKind, Result, connection::Identity};

/// As in the library, `authorities` replaces those of the platform.
pub(crate) fn configure(
    authorities: Option<&Path>,
    (chain, key): &Identity,
) -> Result<ClientConfig> {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(match authorities {
        Some(path) => CertificateDer::pem_file_iter(path)
            .and_then(Iterator::collect)
            .map_err(|error| unusable("`ca_certificate`", error))?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let own = "the client certificate";
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
    let chain = chain.map_err(|_| unusable(own, "it is not in PEM"))?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| unusable(own, "it has no unencrypted key in PEM"))?;
    let provider = CryptoProvider::get_default().cloned();
    #[allow(deprecated, reason = "the other provider needs a large build of C code")]
    let provider = provider.unwrap_or_else(|| Arc::new(ring::default_provider()));
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| unusable("the crypto provider of rustls", error))?
        .with_root_certificates(trusted)
        .with_client_auth_cert(chain, key)
        .map_err(|error| unusable(own, error))
}

fn unusable(what: &str, cause: impl Display) -> Error {
    Error::new(ErrorKind::Invalid, "connect", format!("cannot use {what}: {cause}"))
}

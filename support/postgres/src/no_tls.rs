//! Replaces `tls.rs` in a build without the feature `tls`.

use postrider_core::{Error, ErrorKind, Result, connection::Identity};
use tokio_postgres::{NoTls, config::SslMode};

use crate::url::{Url, Verification};

pub(crate) type Tls = NoTls;

pub(crate) struct Connector;

impl Connector {
    pub(crate) fn new(url: &Url) -> Result<Self> {
        if url.config.get_ssl_mode() == SslMode::Require
            || url.verification != Verification::None
            || url.identity.is_some()
            || url.secrets.identity.is_some()
        {
            let reason =
                "this build does not support encrypted connections; enable the feature 'tls'";
            return Err(Error::new(ErrorKind::Unsupported, "connect", reason));
        }
        Ok(Self)
    }

    #[allow(clippy::unused_async, reason = "it is the signature of `tls.rs`")]
    pub(crate) async fn current(&self, _: Option<Identity>) -> Result<(Tls, Option<Error>)> {
        Ok((NoTls, None))
    }
}

//! Replaces `tls.rs` in a build without the feature `tls`.

use postrider_core::{Error, ErrorKind, Result};
use tokio_postgres::{NoTls, config::SslMode};

use crate::url::{Url, Verification};

pub(crate) type Tls = NoTls;

pub(crate) fn connector(url: &Url) -> Result<Tls> {
    if url.config.get_ssl_mode() == SslMode::Require
        || url.verification != Verification::None
        || url.identity.is_some()
    {
        let reason = "this build does not support encrypted connections; enable the feature 'tls'";
        return Err(Error::new(ErrorKind::Unsupported, "connect", reason));
    }
    Ok(NoTls)
}

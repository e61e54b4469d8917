use std::io;

use postrider_core::{Error, ErrorKind, Result};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, ToSocketAddrs},
};

use crate::Encryption;

/// A stream of bytes to and from a broker.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// Connects to a broker.
///
/// # Errors
///
/// [`ErrorKind::Unavailable`] if the broker cannot be reached, and the errors of the TLS handshake.
pub async fn connect(
    host: &str,
    port: u16,
    encryption: Option<&Encryption>,
) -> Result<Box<dyn Stream>> {
    connect_to((host, port), encryption).await
}

pub(crate) async fn connect_to(
    address: impl ToSocketAddrs,
    encryption: Option<&Encryption>,
) -> Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address).await.map_err(connect_error)?;
    // Nagle's algorithm would delay small frames by up to 40 ms.
    socket.set_nodelay(true).map_err(connect_error)?;
    match encryption {
        Some(encryption) => encryption.wrap(socket).await,
        None => Ok(Box::new(socket)),
    }
}

/// Converts an I/O error that occurred while connecting.
#[must_use]
pub fn connect_error(error: io::Error) -> Error {
    let (kind, why) = crate::encryption::explain(&error).unwrap_or_else(|| {
        (ErrorKind::Unavailable, format!("cannot connect to the broker: {error}"))
    });
    Error::new(kind, "connect", why).with_source(error)
}

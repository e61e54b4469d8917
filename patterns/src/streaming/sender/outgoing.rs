use std::{collections::BTreeMap, fmt, fs::Metadata, io, path::Path};

use tokio::io::{AsyncRead, AsyncSeek};
use uuid::Uuid;

use super::source::Source;
use crate::streaming::StreamError;

/// A payload to send, with its description.
///
/// # Example
///
/// ```
/// use postrider::Outgoing;
///
/// let report = Outgoing::seekable(std::io::Cursor::new("sku,count\ncd-1,17\n"))
///     .with_name("stock.csv")
///     .with_content_type("text/csv")
///     .with_metadata("day", "2026-01-01");
/// ```
#[must_use = "send it"]
pub struct Outgoing {
    pub(super) source: Source,
    pub(super) id: Option<Uuid>,
    pub(super) length: Option<u64>,
    pub(super) name: Option<String>,
    pub(super) content_type: Option<String>,
    pub(super) metadata: BTreeMap<String, String>,
}

impl Outgoing {
    fn new(source: Source) -> Self {
        let metadata = BTreeMap::new();
        Self { source, id: None, length: None, name: None, content_type: None, metadata }
    }

    /// Sends the content of `reader`. If another receiver has to start from the beginning, the transfer fails with
    /// [`StreamError::NotResumable`].
    pub fn reader(reader: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self::new(Source::Once(Box::new(reader)))
    }

    /// Sends the content of `source`, which must be positioned at its start. The transfer can be resumed after a
    /// restart of either side.
    pub fn seekable(source: impl AsyncRead + AsyncSeek + Send + Unpin + 'static) -> Self {
        Self::new(Source::Seekable(Box::new(source)))
    }

    /// Sends a file, with its length and name. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`StreamError::Io`] if the file cannot be opened or is not a regular file. Use [`reader`](Self::reader) for
    /// pipes and devices.
    pub async fn file(path: impl AsRef<Path>) -> Result<Self, StreamError> {
        let path = path.as_ref();
        let opened = async {
            // Opening a pipe would wait for its writer.
            regular(&tokio::fs::metadata(path).await?)?;
            let file = tokio::fs::File::open(path).await?;
            let metadata = file.metadata().await?;
            regular(&metadata)?;
            Ok((file, metadata.len()))
        };
        let (file, length) = opened
            .await
            .map_err(|error| StreamError::io(format!("opening '{}'", path.display()), error))?;
        let mut outgoing = Self::seekable(file).with_length(length);
        outgoing.name = path.file_name().and_then(|name| name.to_str()).map(str::to_owned);
        Ok(outgoing)
    }

    /// Sets the ID of the stream. To resume a transfer, send the same payload with the same ID. Default: a random
    /// ID.
    pub const fn with_id(mut self, id: Uuid) -> Self {
        self.id = Some(id);
        self
    }

    /// Sets the length in bytes. The transfer fails if the source has another length. Default: the length of a
    /// file, or unknown.
    pub const fn with_length(mut self, bytes: u64) -> Self {
        self.length = Some(bytes);
        self
    }

    /// Sets the name of the payload. Default: the name of a file, or none.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the media type of the payload. Default: none.
    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Adds a metadata entry. Name, media type and metadata are limited to 64 KiB in total.
    pub fn with_metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.metadata.insert(name.into(), value.into());
        self
    }
}

fn regular(metadata: &Metadata) -> io::Result<()> {
    if metadata.is_file() {
        return Ok(());
    }
    if metadata.is_dir() {
        return Err(io::Error::new(io::ErrorKind::IsADirectory, "this is a directory"));
    }
    let message = "this is not a regular file; use Outgoing::reader";
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

impl fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outgoing")
            .field("id", &self.id)
            .field("length", &self.length)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

//! The latest values of a setting, for an instance that rejects the current one and has missed the one before.
//!
//! Only an instance can tell which values are valid. All are in one message, because readers that start together would split
//! several among them.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use postrider_core::{Error, ErrorKind, Message, Publisher, PublisherExt, Result};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{
    peek::{Peeked, peek},
    retained::Retained,
    wire::{self, Version},
};
use crate::{
    codec::{Codec, Limits},
    io::declare,
};

const MAX_VALUES: usize = 16;

/// The limit for all values together, unless only two are left.
const MAX_BYTES: usize = wire::VALUES.max_body_bytes;

/// Two values of the maximum size, in Base64.
const BODIES: Limits = Limits { max_body_bytes: 3 * MAX_BYTES };

/// Together with the timeout of an update, it is shorter than the expiry of the lock.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const READ_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) version: u64,
    pub(super) content_type: Option<String>,
    base64: String,
}

impl Entry {
    fn of(value: &Message) -> Option<Self> {
        Some(Self {
            version: Version::of(value)?.version,
            content_type: value.content_type.as_deref().map(str::to_owned),
            base64: BASE64_STANDARD.encode(&value.body),
        })
    }

    pub(super) fn body(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(&self.base64).ok()
    }
}

impl Retained {
    /// Returns the values, with the newest first. Cancellation safe.
    pub(super) async fn history(&self) -> Result<Vec<Entry>> {
        let queue = self.setting.history_queue();
        let read = async {
            loop {
                match peek(&self.transport, &queue).await {
                    Ok(Peeked::Message(envelope)) => {
                        let entries = Codec::decode_within(
                            Some(Codec::Json.content_type()),
                            &envelope.message.body,
                            BODIES,
                        );
                        return Ok(entries.unwrap_or_default());
                    }
                    Ok(Peeked::Held) => {}
                    Err(error) if error.is_retryable() => sleep(READ_PAUSE).await,
                    Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
                    // A user may lack the permission for this queue.
                    _ => return Ok(Vec::new()),
                }
            }
        };
        timeout(READ_TIMEOUT, read).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Adds a value that was published. Call this with the lock. `previous` may come from a publisher that keeps no history.
    pub(super) async fn add_to_history(
        &self,
        publisher: &dyn Publisher,
        previous: Option<&Message>,
        value: &Message,
    ) -> Result<()> {
        let Self { transport, setting } = self;
        let add = async {
            let mut entries = self.history().await?;
            for entry in previous.into_iter().chain([value]).filter_map(Entry::of) {
                // Versions begin again after a value was removed.
                entries.retain(|earlier| earlier.version < entry.version);
                entries.insert(0, entry);
            }
            let Some(newest) = Version::of(value) else { return Ok(()) };
            let body = Codec::Json.encode(&limited(entries)).map_err(|error| {
                Error::new(ErrorKind::Internal, "config", "cannot encode the history")
                    .with_source(error)
            })?;
            declare(&**transport, setting.naming(), &setting.history_topology()).await?;
            publisher.publish(setting.history(body, &newest, transport.env().timestamp())).await
        };
        timeout(WRITE_TIMEOUT, add).await.unwrap_or_else(|_| Err(timed_out()))
    }
}

/// Drops the oldest entries.
fn limited(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.truncate(MAX_VALUES);
    while entries.len() > 2 && entries.iter().map(|it| it.base64.len()).sum::<usize>() > MAX_BYTES {
        entries.pop();
    }
    entries
}

fn timed_out() -> Error {
    let why = "the queue with the earlier values of the setting did not answer; try again later";
    Error::new(ErrorKind::Unavailable, "config", why)
}

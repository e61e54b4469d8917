//! The requests that make the consumer of a partition handle the dead letters of blocked keys.

use std::{collections::BTreeSet, pin::pin};

use futures_util::{StreamExt, stream};
use postrider_core::{Address, Envelope, HeaderValue, Message, Publisher, PublisherExt, Result};

use super::{DeadLetters, redrive::Pace};
use crate::message::headers;

/// Failed messages of a partition with more dead letters wait.
pub(crate) const MAX_BLOCKING_LETTERS: u64 = 1_000;

const DRAIN_TYPE: &str = "postrider.drain_key";

/// Of the keys in one request. Any broker accepts that, also after the escapes of JSON.
const MAX_LIST_BYTES: usize = 128 * 1024;

const MAX_UNCONFIRMED: usize = 64;

pub(crate) fn drain_request(key: &str) -> Message {
    Message::new("").with_type(DRAIN_TYPE).with_key(key.to_owned())
}

pub(crate) fn is_drain_request(message: &Message) -> bool {
    message.message_type.as_deref() == Some(DRAIN_TYPE)
}

/// Returns the ID of the drain that a request belongs to, and the keys that it lists.
pub(crate) fn listed_keys(request: &Message) -> Option<(&str, BTreeSet<String>)> {
    let id = request.headers.get(headers::DRAIN_ID).and_then(HeaderValue::as_text)?;
    Some((id, serde_json::from_slice(&request.body).unwrap_or_default()))
}

impl DeadLetters {
    /// Call this after the scan, because the consumer of the partition reads the same dead letters.
    pub(super) async fn drain(
        &self,
        publisher: &dyn Publisher,
        pace: Option<Pace>,
        keys: BTreeSet<String>,
    ) -> Result<()> {
        // A full partition receives no messages. Its consumer searches the dead letters for requests. They come first, because
        // a drain removes only those that it finds.
        let is_full = !keys.is_empty() && self.count().await? >= MAX_BLOCKING_LETTERS / 2;
        let copies = |keys: &[String]| {
            keys.iter().filter(|_| is_full).map(|key| drain_request(key)).collect()
        };
        let keys = Vec::from_iter(keys);
        if let Some(mut pace) = pace {
            for key in keys.chunks(1) {
                pace.wait(self).await;
                publish(publisher, &self.queue, copies(key)).await?;
                publish(publisher, &self.source_queue, vec![drain_request(&key[0])]).await?;
            }
            return Ok(());
        }
        let longest = keys.iter().map(String::len).max().unwrap_or(0);
        for keys in keys.chunks((MAX_LIST_BYTES / (longest + 3)).max(1)) {
            publish(publisher, &self.queue, copies(keys)).await?;
            publish(publisher, &self.source_queue, self.requests(keys)).await?;
        }
        Ok(())
    }

    /// Each key also has its own request, for consumers that do not read the list.
    fn requests(&self, keys: &[String]) -> Vec<Message> {
        let id = self.transport.env().new_id().to_string();
        let request = |key: &String| drain_request(key).with_header(headers::DRAIN_ID, id.clone());
        let mut requests: Vec<_> = keys.iter().map(request).collect();
        requests[0].body = serde_json::Value::from(keys).to_string().into();
        requests
    }
}

async fn publish(publisher: &dyn Publisher, queue: &str, messages: Vec<Message>) -> Result<()> {
    let envelope = |message| Envelope::new(Address::queue(queue.to_owned()), message);
    let envelopes: Vec<_> = messages.into_iter().map(envelope).collect();
    let mut verdicts = pin!(publisher.publish_all(stream::iter(envelopes), MAX_UNCONFIRMED));
    while let Some(verdict) = verdicts.next().await {
        verdict?.into_result()?;
    }
    Ok(())
}

//! Finds the streams of this namespace in another JetStream.
//!
//! Subjects cross the connection of a leaf node. If a hub and a leaf both had the streams, both would store each message.

use std::time::Duration;

use async_nats::HeaderMap;
use bytes::Bytes;
use futures_util::StreamExt;
use postrider_core::{Error, ErrorKind, Result};
use tokio::time::{sleep, timeout_at};

use crate::{
    link::{Answer, Link},
    reports::Reports,
    streams::{self, TOPOLOGY},
};

const INTERVAL: Duration = Duration::from_secs(12);

const ANSWER_TIME: Duration = Duration::from_secs(1);

const ADVICE: &str = "set the same `domain` in all URLs, or give each site its own namespace";

/// Whether so many streams answer a message for the catalog. None stores it, because it expects another name.
async fn are_answering(link: &Link, streams: usize) -> Result<bool> {
    let (inbox, mut headers) = (format!("{}.0", link.new_inbox()), HeaderMap::new());
    let mut answers = link.subscribe(inbox.clone()).await?;
    headers.insert("Nats-Expected-Stream", "-");
    link.send_request(
        link.names.subject(format!("{TOPOLOGY}.probe")).into(),
        inbox.into(),
        headers,
        Bytes::new(),
    );
    let (deadline, mut found) = (link.env.deadline(ANSWER_TIME + link.round_trip), 0);
    while found < streams
        && let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await
        && answer.status.is_none()
    {
        found += usize::from(Answer::parse(&answer.payload).is_some_and(|it| it.code() > 0));
    }
    Ok(found == streams)
}

/// Fails if this JetStream lacks the streams, and another one has them.
pub(crate) async fn prevent(link: &Link) -> Result<()> {
    let stream = link.names.stream(TOPOLOGY);
    // Another client may just be creating it.
    for pause in [Duration::ZERO, ANSWER_TIME / 10, ANSWER_TIME] {
        sleep(pause).await;
        if streams::find(link, &stream).await?.is_some() || !are_answering(link, 1).await? {
            return Ok(());
        }
    }
    let why = format!(
        "another stream already stores {}, as in the JetStream of a hub or leaf node, so each task would run twice; {ADVICE}",
        link.names.subject(">")
    );
    Err(Error::new(ErrorKind::Unsupported, "connect", why))
}

/// Reports streams that were created while the two sites were apart.
pub(crate) async fn watch(link: &Link, reports: &Reports) -> Result<()> {
    loop {
        // Once, an old and a new leader can both answer.
        if are_answering(link, 2).await? && are_answering(link, 2).await? {
            reports.add_obstacle(format!("two JetStreams store each message, so tasks run twice; delete the streams of one, and {ADVICE}"));
        }
        sleep(INTERVAL).await;
    }
}

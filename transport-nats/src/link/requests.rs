//! Requests to JetStream.

use std::time::Duration;

use async_nats::{HeaderMap, Request};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::Result;
use serde_json::Value;
use tokio::time::{sleep, sleep_until};

use super::{
    Link, REQUEST_TIMEOUT,
    answer::{Answer, NO_QUORUM, code, count, denied, unavailable},
};

/// A larger request would hold up the signs of life.
const MAX_CONTROL_BYTES: usize = 8 << 10;

/// A message in a stream.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) subject: String,
    pub(crate) sequence: u64,
    pub(crate) time: DateTime<Utc>,
    pub(crate) headers: Bytes,
    pub(crate) body: Bytes,
}

impl Link {
    /// Sends a request again after each `patience`, because a leader that has failed never answers. Takes the first answer.
    pub(crate) async fn ask(
        &self,
        subject: &str,
        headers: HeaderMap,
        body: Bytes,
        patience: Duration,
    ) -> Result<Answer> {
        self.repeat(subject, headers, &body, patience, body.len() > MAX_CONTROL_BYTES).await
    }

    /// `is_data` keeps a request in line with the messages, and repeats it only if it is not waiting behind them.
    async fn repeat(
        &self,
        subject: &str,
        headers: HeaderMap,
        body: &Bytes,
        patience: Duration,
        is_data: bool,
    ) -> Result<Answer> {
        let attempt = async || {
            let socket = if is_data { self.main() } else { self.control() };
            let request =
                Request::new().payload(body.clone()).headers(headers.clone()).timeout(None);
            socket.nats.send_request(subject.to_owned(), request).await
        };
        let (mut attempts, mut denials) =
            (FuturesUnordered::from_iter([attempt()]), self.denials.subscribe());
        let patience = patience + self.round_trip;
        let mut sent = self.env.now();
        let (mut deadline, mut next) =
            (self.env.deadline(REQUEST_TIMEOUT), self.env.deadline(patience));
        while next < deadline {
            if self.loss.is_due() {
                return Err(unavailable("the connection is lost"));
            }
            tokio::select! {
                biased;
                Some(reply) = attempts.next() => match reply.ok().and_then(|it| Answer::parse(&it.payload)) {
                    Some(answer) if !answer.is_passing() => return Ok(answer),
                    _ => next = next.min(self.env.deadline(Duration::from_millis(200))),
                },
                Ok(denial) = denials.recv() => if denial.eq_ignore_ascii_case(subject) {
                    return Err(denied(subject));
                },
                () = sleep_until(next) => {
                    if is_data && self.caught_up() < sent {
                        deadline += patience;
                    } else {
                        attempts.push(attempt());
                        sent = self.env.now();
                    }
                    next = self.env.deadline(patience);
                }
            }
        }
        Err(unavailable(format!("no answer to {subject}. {NO_QUORUM}")))
    }

    /// Calls `$JS.API.{path}`.
    pub(crate) async fn api(&self, path: String, body: Value) -> Result<Answer> {
        // A second request could take effect after the stream has been deleted or created again.
        let is_lookup = path.contains(".INFO.")
            || path.contains(".NAMES")
            || path.starts_with("STREAM.MSG.GET.");
        let patience = Duration::from_secs(if is_lookup { 1 } else { 6 });
        let is_data =
            path.strip_prefix("STREAM.MSG.GET.").is_some_and(|it| !self.names.has_records(it));
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        self.repeat(&self.url.api_subject(&path), HeaderMap::new(), &body, patience, is_data).await
    }

    /// Reads one message from the leader of a stream, which has all confirmed ones.
    pub(crate) async fn get(&self, stream: &str, query: Value) -> Result<Option<Stored>> {
        let found =
            self.api(format!("STREAM.MSG.GET.{stream}"), query).await?.unless(code::NO_MESSAGE);
        Ok(found.map_err(|error| error.with_context("stream", stream))?.map(|found| {
            let text = |field: &str| found["message"][field].as_str().unwrap_or_default();
            let [headers, body] = ["hdrs", "data"]
                .map(|it| BASE64_STANDARD.decode(text(it)).unwrap_or_default().into());
            let (sequence, time) =
                (count(&found["message"]["seq"]), text("time").parse().unwrap_or_default());
            Stored { subject: text("subject").to_owned(), sequence, time, headers, body }
        }))
    }

    /// Reads the first message from the sequence number `from` on.
    pub(crate) async fn next(&self, stream: &str, from: u64) -> Result<Option<Stored>> {
        self.next_matching(stream, from, ">").await
    }

    pub(crate) async fn next_matching(
        &self,
        stream: &str,
        from: u64,
        subjects: &str,
    ) -> Result<Option<Stored>> {
        self.get(stream, serde_json::json!({ "seq": from, "next_by_subj": subjects })).await
    }

    pub(crate) async fn last(&self, stream: &str, subject: &str) -> Result<Option<Stored>> {
        self.get(stream, serde_json::json!({ "last_by_subj": subject })).await
    }

    /// Replaces the message of a subject that has the sequence number `expected`, and returns the new number. `None`
    /// means that another write came first, which may have been an earlier attempt of this one.
    pub(crate) async fn replace(
        &self,
        subject: &str,
        expected: u64,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Option<u64>> {
        headers.insert("Nats-Expected-Last-Subject-Sequence", expected.to_string());
        let answer = self.ask(subject, headers, body, Duration::from_secs(1)).await?;
        if code::WRONG_SEQUENCE.contains(&answer.code()) {
            sleep(Duration::from_millis(self.env.random() % 20)).await;
            return Ok(None);
        }
        Ok(Some(count(&answer.value()?["seq"])))
    }
}

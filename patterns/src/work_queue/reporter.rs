use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use postrider_core::{
    Address, DeliveryInfo, Env, Envelope, Error, ErrorKind, Escaped, Message, Publisher,
    PublisherExt, Result,
};
use tokio::time::Instant;

use super::report::{self, REPORT, TaskEvent, within_bounds};
use crate::{
    background::Backoff,
    codec::{Codec, CodecError, Limits},
    consumer::{Count, Counters, ProgressCallback},
    error::{HandlerError, codes},
    io::BackgroundPublisher,
};

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Reports {
    pub(super) publisher: Arc<dyn Publisher>,
    /// Publishes intermediate reports, which may be lost.
    pub(super) background: BackgroundPublisher,
    pub(super) env: Env,
    pub(super) limits: Limits,
    pub(super) counters: Arc<Counters>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportOutcome {
    /// The report was published, or will never be accepted.
    Done,
    /// The transport was closed before the report was published.
    Closed,
}

impl Reports {
    /// Returns `None` if the task is not tracked.
    pub(super) fn reporter(
        self: &Arc<Self>,
        id: Option<&str>,
        reply_to: Option<&str>,
        info: &DeliveryInfo,
        codec: Codec,
    ) -> Option<Reporter> {
        let (id, reply_to) = (id?, reply_to?);
        Some(Reporter {
            reports: Arc::clone(self),
            id: id.into(),
            reply_to: reply_to.into(),
            codec,
            attempt: info.attempt,
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Reporter {
    reports: Arc<Reports>,
    id: Arc<str>,
    reply_to: Arc<str>,
    codec: Codec,
    attempt: u32,
}

impl Reporter {
    fn envelope(&self, body: Bytes) -> Envelope {
        let env = &self.reports.env;
        let message = Message::new(body)
            .with_content_type(self.codec.content_type())
            .with_type(REPORT)
            .with_message_id(env.new_id().to_string())
            .with_correlation_id(self.id.to_string())
            .with_timestamp(env.timestamp())
            // The exclusive queue of the submitter does not survive a restart of the broker.
            .transient();
        Envelope::new(Address::queue(self.reply_to.to_string()), message)
    }

    /// The report may be lost.
    pub(super) fn report(&self, event: TaskEvent<'_>) {
        match report::encode(self.codec, self.reports.limits, self.attempt, event) {
            Ok(body) => self.reports.background.publish(self.envelope(body)),
            Err(error) => tracing::debug!(error = %Escaped(&error), "cannot encode a task report"),
        }
    }

    /// Retries until the broker has stored the final report.
    pub(super) async fn report_end(&self, event: TaskEvent<'_>) -> ReportOutcome {
        match report::encode(self.codec, self.reports.limits, self.attempt, event) {
            Ok(body) => match self.publish(body).await {
                Ok(()) => ReportOutcome::Done,
                Err(error) => self.failed(&error),
            },
            Err(error) => {
                self.reports.counters.add(Count::RepliesDropped);
                tracing::error!(error = %Escaped(&error), "cannot encode the final report of a task");
                ReportOutcome::Done
            }
        }
    }

    /// If the result cannot be sent, reports that instead.
    pub(super) async fn report_done(&self, report: Result<Bytes, CodecError>) -> ReportOutcome {
        let cause = match report {
            Ok(body) => match self.publish(body).await {
                Ok(()) => return ReportOutcome::Done,
                Err(error) if error.kind() == ErrorKind::Invalid => error.to_string(),
                Err(error) => return self.failed(&error),
            },
            Err(error) => error.to_string(),
        };
        let message = format!("the task was completed, but its result cannot be sent: {cause}");
        let error = HandlerError::internal(message).with_code(codes::RESULT_UNSENDABLE);
        self.report_end(TaskEvent::Failed(&error)).await
    }

    pub(super) fn encode_without_result(&self) -> Result<Bytes, CodecError> {
        report::encode_done::<()>(self.codec, self.reports.limits, self.attempt, None)
    }

    /// Retries until the broker has stored the report, because otherwise the task would be handled again.
    async fn publish(&self, body: Bytes) -> Result<()> {
        let envelope = self.envelope(body);
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            let Err(error) = self.reports.publisher.publish(envelope.clone()).await else {
                return Ok(());
            };
            match error.kind() {
                ErrorKind::Unavailable | ErrorKind::TimedOut | ErrorKind::Unknown => {
                    tracing::warn!(
                        task = %Escaped(&self.id), error = %Escaped(&error),
                        "final report not published; retrying"
                    );
                }
                _ => return Err(error),
            }
            backoff.wait().await;
        }
    }

    fn failed(&self, error: &Error) -> ReportOutcome {
        if error.kind() == ErrorKind::Closed {
            return ReportOutcome::Closed;
        }
        self.reports.counters.add(Count::RepliesDropped);
        tracing::debug!(task = %Escaped(&self.id), error = %Escaped(&error), "final report dropped");
        ReportOutcome::Done
    }

    pub(super) fn progress(&self) -> ProgressCallback {
        let reports = ProgressReports { reporter: self.clone(), last: Mutex::default() };
        Arc::new(move |fraction, message| reports.report(fraction, message))
    }
}

#[derive(Debug)]
struct ProgressReports {
    reporter: Reporter,
    last: Mutex<Option<Instant>>,
}

impl ProgressReports {
    fn report(&self, fraction: f64, message: &str) {
        let now = self.reporter.reports.env.now();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| now.duration_since(last) >= MIN_PROGRESS_INTERVAL) {
            *last = Some(now);
            drop(last);
            self.reporter.report(TaskEvent::Progress(within_bounds(fraction), message));
        }
    }
}

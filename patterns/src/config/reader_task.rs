//! The background task of a reader.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use postrider_core::{Envelope, Escaped, Message, Result, Transport};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{
    ConfigReport,
    current_value::{CurrentValue, Outcome},
    retained,
    wire::{self, Setting},
};
use crate::{
    codec::Codec,
    io::{BackgroundPublisher, BroadcastEvent, BroadcastListener},
};

/// Maximum delay of answers. It is random, so that instances do not answer at the same time.
pub(super) const MAX_ANSWER_DELAY: Duration = Duration::from_millis(500);

/// Pause before reading again if there was no value. It doubles, up to the refresh interval.
pub(super) const FIRST_RETRY: Duration = Duration::from_secs(5);

type Peek = BoxFuture<'static, Result<Option<Arc<Envelope>>>>;

pub(super) struct ReaderTask<T> {
    pub(super) current_value: CurrentValue<T>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) setting: Setting,
    pub(super) instance: String,
    pub(super) codec: Codec,
    pub(super) refresh: Duration,
    pub(super) retry_delay: Duration,
    pub(super) background: BackgroundPublisher,
    pub(super) listener: BroadcastListener,
    pub(super) stop: CancellationToken,
}

impl<T: DeserializeOwned + Send + Sync + 'static> ReaderTask<T> {
    pub(super) async fn read_retained(&mut self) -> Result<()> {
        if let Some(retained) = self.peek().await? {
            self.current_value.update(&retained.message);
        }
        self.report(false);
        Ok(())
    }

    pub(super) async fn run(mut self) {
        let mut peeking: Peek = pending().boxed();
        let mut refresh_at = self.next_refresh();
        let mut answer_at: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {
                    self.report(true);
                    return;
                }
                retained = &mut peeking => {
                    peeking = pending().boxed();
                    match retained {
                        Ok(Some(retained)) => self.update(&retained.message),
                        Ok(None) => {}
                        Err(error) => tracing::debug!(
                            error = %Escaped(&error),
                            "cannot read the retained value"
                        ),
                    }
                }
                () = sleep_until(refresh_at) => {
                    peeking = self.peek();
                    refresh_at = self.next_refresh();
                }
                () = sleep_until(answer_at.unwrap_or(refresh_at)), if answer_at.is_some() => {
                    answer_at = None;
                    self.report(false);
                }
                event = self.listener.next() => match event {
                    Some(BroadcastEvent::Message(envelope)) if wire::is_request(&envelope.message) => {
                        answer_at.get_or_insert(self.random_delay());
                    }
                    Some(BroadcastEvent::Message(envelope)) => self.update(&envelope.message),
                    Some(BroadcastEvent::Lost) => {}
                    // Values or requests may have been missed.
                    Some(BroadcastEvent::Restored) => {
                        peeking = self.peek();
                        answer_at.get_or_insert(self.random_delay());
                    }
                    None => return,
                },
            }
        }
    }

    fn peek(&self) -> Peek {
        let (transport, retained_queue) =
            (Arc::clone(&self.transport), self.setting.retained_queue());
        async move { retained::peek(&transport, &retained_queue).await }.boxed()
    }

    fn update(&mut self, message: &Message) {
        if matches!(self.current_value.update(message), Outcome::Applied | Outcome::Rejected) {
            self.report(false);
        }
    }

    fn report(&self, left: bool) {
        let report = ConfigReport {
            instance: self.instance.clone(),
            version: self.current_value.version(),
            rejected: self.current_value.rejection(),
        };
        match self.setting.report(&report, left, self.codec) {
            Ok(envelope) => self.background.publish(envelope),
            // The size of all fields is limited.
            Err(error) => tracing::error!(error = %Escaped(&error), "cannot encode a report"),
        }
    }

    fn next_refresh(&mut self) -> Instant {
        let env = self.transport.env();
        let pause = if self.current_value.has_value() {
            self.refresh
        } else {
            // There may be a value that could not be read, because other readers held it.
            let pause = self.retry_delay.min(self.refresh);
            self.retry_delay = pause * 2;
            pause
        };
        env.now() + pause.mul_f64(0.9 + 0.2 * env.random_unit())
    }

    fn random_delay(&self) -> Instant {
        let env = self.transport.env();
        env.now() + MAX_ANSWER_DELAY.mul_f64(env.random_unit())
    }
}

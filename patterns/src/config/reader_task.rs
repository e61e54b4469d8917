//! The background task of a reader.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use postrider_core::{Escaped, Message, Result, Transport};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{
    ConfigReport,
    current_value::{CurrentValue, Outcome},
    rejected::{RejectedSetting, RejectionEntry},
    retained::{Contents, Retained, Role},
    wire::{self, Setting},
};
use crate::{
    background::spawn_boxed,
    codec::Codec,
    io::{BackgroundPublisher, BroadcastEvent, BroadcastListener},
};

/// Maximum delay of answers. It is random, so that instances do not answer at the same time.
pub(super) const MAX_ANSWER_DELAY: Duration = Duration::from_millis(500);

/// Pause before reading again if a queue had no value, or not the latest. It doubles, up to the refresh interval.
pub(super) const FIRST_RETRY: Duration = Duration::from_secs(5);

/// Returns `None` if the value is unchanged.
type Peek = BoxFuture<'static, Result<Option<Contents>>>;

pub(super) struct ReaderTask<T> {
    pub(super) current_value: CurrentValue<T>,
    pub(super) rejected: RejectionEntry,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) setting: Setting,
    pub(super) instance: String,
    pub(super) codec: Codec,
    pub(super) refresh: Duration,
    pub(super) retry_delay: Duration,
    /// Whether both queues had the same version at the last read.
    pub(super) is_consistent: bool,
    pub(super) background: BackgroundPublisher,
    pub(super) listener: BroadcastListener,
    pub(super) stop: CancellationToken,
}

impl<T: DeserializeOwned + Send + Sync + 'static> ReaderTask<T> {
    pub(super) async fn read_retained(&mut self) -> Result<()> {
        let contents = self.retained().read(Role::Reader).await?;
        if let Some(latest) = contents.latest() {
            self.current_value.update(&latest.message);
        } else if let Some(malformed) = contents.malformed() {
            self.current_value.reject(malformed.version, &malformed.reason);
        }
        fall_back(&self.current_value, self.retained()).await?;
        self.repair(contents);
        self.report(false);
        Ok(())
    }

    pub(super) async fn run(mut self) {
        let mut peeking: Peek = pending().boxed();
        let mut is_peeking = false;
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
                    (peeking, is_peeking) = (pending().boxed(), false);
                    match retained {
                        Ok(Some(contents)) => {
                            // A newer value may have arrived during the read.
                            if contents.version().as_ref() > self.current_value.seen()
                                && let Some(latest) = contents.latest()
                            {
                                self.update(&latest.message).await;
                            }
                            let was_consistent = self.is_consistent;
                            self.repair(contents);
                            if was_consistent && !self.is_consistent {
                                self.retry_delay = FIRST_RETRY;
                                refresh_at = self.next_refresh();
                            }
                        }
                        Ok(None) => {}
                        Err(error) => tracing::debug!(
                            error = %Escaped(&error),
                            "cannot read the retained value"
                        ),
                    }
                }
                // A read can take longer than the interval while a node is down.
                () = sleep_until(refresh_at), if !is_peeking => {
                    (peeking, is_peeking) = (self.peek(), true);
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
                    Some(BroadcastEvent::Message(envelope)) => self.update(&envelope.message).await,
                    Some(BroadcastEvent::Lost) => {}
                    // Values or requests may have been missed.
                    Some(BroadcastEvent::Restored) => {
                        (peeking, is_peeking) = (self.peek(), true);
                        answer_at.get_or_insert(self.random_delay());
                    }
                    None => return,
                },
            }
        }
    }

    fn retained(&self) -> Retained {
        Retained { transport: Arc::clone(&self.transport), setting: self.setting.clone() }
    }

    fn peek(&self) -> Peek {
        let retained = self.retained();
        let expected = self.current_value.seen().filter(|_| self.is_consistent).cloned();
        async move {
            if let Some(expected) = expected
                && retained.is_current(&expected).await
            {
                return Ok(None);
            }
            retained.read(Role::Reader).await.map(Some)
        }
        .boxed()
    }

    /// In a separate task, which releases its lock even if the reader is dropped.
    fn repair(&mut self, contents: Contents) {
        self.is_consistent = contents.is_consistent();
        if self.is_consistent {
            return;
        }
        let retained = self.retained();
        spawn_boxed(async move {
            if let Err(error) = retained.repair(&contents).await {
                tracing::debug!(error = %Escaped(&error), "cannot copy the retained value");
            }
        });
    }

    async fn update(&mut self, message: &Message) {
        if matches!(self.current_value.update(message), Outcome::Applied | Outcome::Rejected) {
            if let Err(error) = fall_back(&self.current_value, self.retained()).await {
                // The problem in the health names the version that stays in use.
                tracing::debug!(error = %Escaped(&error), "cannot read the earlier values");
            }
            self.report(false);
        }
    }

    /// Reports to the health of this instance, and to the publishers.
    fn report(&self, left: bool) {
        self.rejected.set(self.current_value.rejection().map(|rejection| RejectedSetting {
            setting: self.setting.full_name(),
            rejection,
            current: self.current_value.version_or_default(),
        }));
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
        let pause = if self.current_value.seen().is_some() && self.is_consistent {
            self.refresh
        } else {
            // There may be a value that could not be read, because other readers held it or its node is down.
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

/// After a rejection, finds the last valid value.
async fn fall_back<T>(current_value: &CurrentValue<T>, retained: Retained) -> Result<()>
where
    T: DeserializeOwned + Send + Sync,
{
    if !current_value.missed().is_empty() {
        current_value.fall_back(&retained.history().await?);
    }
    Ok(())
}

//! Handles the dead letters of blocked keys again.
//!
//! Each read and each removal goes through all dead letters of the partition. So one drain serves all keys that are asked for.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use postrider_core::{Address, DeliveryInfo, Envelope, Escaped};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::{blocked_keys::Handled, drain_requests::Request, handler::OrderedHandler};
use crate::{
    consumer::{Count, EarlyFlush, Outcome},
    dead_letters::DeadMessage,
    telemetry,
};

/// A drain is repeated if more dead letters arrive.
const MAX_ROUNDS: usize = 100;
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// The pause after a removal is this multiple of its time, so that removals take a fixed share of a drain.
const PAUSE_FACTOR: u32 = 3;

/// What has become of the dead letters of one key.
struct Attempted {
    key: String,
    handled: Vec<DeadMessage>,
    /// That of the last dead letter.
    outcome: Outcome,
    is_complete: bool,
}

impl OrderedHandler {
    /// Handles the dead letters of each key in order, until one fails again, and unblocks the key.
    pub(super) async fn drain(&self, keys: BTreeSet<String>, info: &DeliveryInfo) -> Option<()> {
        let ticket = self.partition.requests.add(keys);
        let _draining = self.unless_stopped(self.partition.lock_drain()).await?;
        if ticket.is_done() {
            return Some(());
        }
        let _flushing = self.batches.as_ref().map(EarlyFlush::begin);
        let (requests, mut keys) = self.partition.requests.open();
        for _round in 0..MAX_ROUNDS {
            self.drain_once(&mut keys, &requests, info).await?;
            if keys.is_empty() {
                return Some(());
            }
            self.unless_stopped(sleep(ROUND_PAUSE)).await?;
        }
        for key in &keys {
            tracing::error!(queue = %info.queue, key, "dead letters arrive faster than the drain");
            self.partition.requests.finish(&requests, key);
        }
        Some(())
    }

    /// Leaves in `keys` those that need another round.
    async fn drain_once(
        &self,
        keys: &mut BTreeSet<String>,
        requests: &[Request],
        info: &DeliveryInfo,
    ) -> Option<()> {
        let found = self.unless_stopped(self.partition.dead_letters_of(keys)).await?;
        let ((sender, mut attempted), all_attempted) =
            (mpsc::unbounded_channel(), CancellationToken::new());
        let attempts: Vec<_> =
            found.into_iter().map(|(key, it)| self.attempt_key(key, it, info)).collect();
        let attempting = async {
            // The other handlers stay free for the keys that are not blocked.
            let lanes = self.runner.settings.concurrency.div_ceil(2);
            let mut attempts = stream::iter(attempts).buffer_unordered(lanes);
            while let Some(key) = attempts.next().await
                && sender.send(key).is_ok()
            {}
            drop(sender);
            all_attempted.cancel();
        };
        let removing = async {
            let (mut batch, mut is_released) = (Vec::new(), false);
            while attempted.recv_many(&mut batch, usize::MAX).await > 0 {
                let start = self.runner.env().now();
                is_released |= batch.iter().any(|it: &Attempted| it.outcome == Outcome::Released);
                let Some(finished) = self.conclude(mem::take(&mut batch), info).await else {
                    attempted.close();
                    return None;
                };
                for key in finished {
                    self.partition.requests.finish(requests, &key);
                    keys.remove(&key);
                }
                let pause = (self.runner.env().now() - start) * PAUSE_FACTOR;
                let _ended = timeout(pause, all_attempted.cancelled()).await;
            }
            (!is_released).then_some(())
        };
        tokio::join!(attempting, removing).1
    }

    async fn attempt_key(
        &self,
        key: String,
        (letters, is_complete): (Vec<DeadMessage>, bool),
        info: &DeliveryInfo,
    ) -> Attempted {
        let (mut handled, mut outcome) = (Vec::new(), Outcome::Acked);
        for letter in letters {
            // A copy comes from a message that was redelivered after its dead letter was stored. If it remained, it would be
            // handled after newer messages.
            if is_copy(&letter, &handled) {
                handled.push(letter);
            } else if outcome == Outcome::Acked {
                outcome = self.handle_again(&key, &letter, info).await;
                handled.extend((outcome == Outcome::Acked).then_some(letter));
            }
        }
        Attempted { key, handled, outcome, is_complete }
    }

    /// Removes the handled dead letters. Returns the keys that are unblocked, or have failed again.
    async fn conclude(
        &self,
        mut batch: Vec<Attempted>,
        info: &DeliveryInfo,
    ) -> Option<Vec<String>> {
        let removal = |it: &mut Attempted| {
            let (letters, ends_requests) =
                (mem::take(&mut it.handled), it.outcome != Outcome::Released);
            (it.key.clone(), Handled { letters, ends_requests })
        };
        let handled: BTreeMap<_, _> = batch.iter_mut().map(removal).collect();
        let were_removed = self.partition.remove(handled).await.ok()?;
        let is_missing =
            |it: &&Attempted| it.outcome == Outcome::Acked && !(it.is_complete && were_removed);
        let missing: BTreeSet<_> =
            batch.iter().filter(is_missing).map(|it| it.key.clone()).collect();
        if let Some(key) = missing.first() {
            tracing::error!(queue = %info.queue, key, keys = missing.len(), "dead letters of the key are missing");
            self.partition.recount(&missing).await;
        }
        let mut finished = Vec::new();
        for Attempted { key, outcome, .. } in batch {
            if outcome == Outcome::Acked && self.partition.unblock(&key).await {
                tracing::info!(queue = %info.queue, key, "key unblocked");
                finished.push(key);
            } else if outcome == Outcome::DeadLettered {
                finished.push(key);
            }
        }
        Some(finished)
    }

    async fn handle_again(&self, key: &str, letter: &DeadMessage, info: &DeliveryInfo) -> Outcome {
        let queue = || Address::queue(info.queue.to_string());
        let address = letter.origin_address().unwrap_or_else(queue);
        let mut envelope = Arc::new(Envelope::new(address, letter.original()));
        let mut delivery = DeliveryInfo::first(Arc::clone(&info.queue));
        delivery.redelivered = true;
        let system = &self.runner.counters.system;
        let span =
            telemetry::delivery_span(system, self.runner.process.span_kind(), &envelope, &delivery);
        let outcome = match self.attempt(&mut envelope, delivery).instrument(span.clone()).await {
            Some(Ok(())) => Outcome::Acked,
            Some(Err((error, _))) => {
                span.in_scope(|| {
                    tracing::error!(
                        queue = %info.queue, key, error = %Escaped(&error),
                        "key stays blocked"
                    );
                });
                Outcome::DeadLettered
            }
            None => Outcome::Released,
        };
        self.runner.counters.add(Count::Received);
        self.runner.record(&envelope, info, outcome);
        outcome
    }
}

fn is_copy(letter: &DeadMessage, handled: &[DeadMessage]) -> bool {
    let id = &letter.message().message_id;
    let has_id = |other: &&DeadMessage| other.message().message_id == *id;
    id.is_some() && handled.iter().filter(has_id).any(|other| other.original() == letter.original())
}

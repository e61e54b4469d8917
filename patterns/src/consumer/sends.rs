//! Recognizes the sends of a handler that repeat those of an earlier run.
//!
//! A send is identified by the handled message, its own content, and the number of equal sends before it in this run. So
//! changed content is sent again, and none is lost. Receivers recognize a command or signal by its key. Tasks and events have
//! no such receiver, so the [`Progress`] of a failed run lists those that the broker has confirmed.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use postrider_core::{HeaderValue, Result, sync::lock};
use serde::Serialize;
use uuid::{Builder, Uuid};

use super::{
    Context,
    progress::{FailedRequests, Progress},
};
use crate::{
    codec::fingerprint,
    error::HandlerError,
    message::{derived_id, headers},
};

/// Keeps the header of the progress below 7 kB.
const MAX_MARKS: usize = 500;

/// The sends of one attempt.
#[derive(Default)]
pub(super) struct Sends {
    /// Set for a request.
    requests: Option<Arc<FailedRequests>>,
    stage: Mutex<Stage>,
}

#[derive(Default)]
enum Stage {
    /// The message is never repeated, or its handler has ended.
    #[default]
    Untracked,
    Unused,
    Used(Box<State>),
}

struct State {
    progress: Progress,
    is_recalled: bool,
    /// Whether a repeat after a crash would know the time in `progress`.
    is_time_kept: bool,
    /// The mark of the running handler, if an event has several.
    handler: u64,
    /// How often this run has sent each content.
    counts: HashMap<Uuid, u32>,
}

impl Sends {
    pub(super) fn tracked(requests: Option<Arc<FailedRequests>>) -> Self {
        Self { requests, stage: Mutex::new(Stage::Unused) }
    }
}

/// A message that a handler is about to send. If it is dropped, the next equal one counts as its repeat.
pub(crate) struct Outgoing {
    context: Context,
    content: Uuid,
    /// Among the equal ones. `None` once it counts as sent.
    number: Option<u32>,
    key: Uuid,
    time: u64,
}

impl Outgoing {
    /// The idempotency key of a command or signal.
    pub(crate) const fn key(&self) -> Uuid {
        self.key
    }

    /// The ID of a task or event. It is a `UUIDv7`, because tasks are listed in the order of their IDs.
    pub(crate) fn id(&self) -> Uuid {
        let mut hash = [0; 10];
        hash.copy_from_slice(&self.key.as_bytes()[6..]);
        Builder::from_unix_timestamp_millis(self.time, &hash).into_uuid()
    }

    pub(super) const fn mark(&self) -> u64 {
        self.key.as_u64_pair().0
    }

    /// Whether an earlier run has sent it.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.context.has_sent(self.mark())
    }

    /// Lets later runs skip it.
    pub(crate) fn confirm(self) {
        self.context.set_sent(self.mark());
        self.finish();
    }

    /// Makes the next equal message a separate one.
    pub(crate) fn finish(mut self) {
        self.number = None;
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        self.context.with_sends(|state| {
            if state.counts.get(&self.content) == Some(&(number + 1)) {
                state.counts.insert(self.content, number);
            }
        });
    }
}

impl Context {
    /// Returns `None` if sends are not tracked.
    fn with_sends<T>(&self, change: impl FnOnce(&mut State) -> T) -> Option<T> {
        let mut stage = lock(&self.sends().stage);
        if matches!(*stage, Stage::Unused) {
            let (progress, counts) = (self.first_progress(), HashMap::new());
            let is_time_kept =
                !self.sends().requests.as_ref().is_some_and(|it| it.needs_first_time());
            *stage = Stage::Used(Box::new(State {
                progress,
                is_recalled: false,
                is_time_kept,
                handler: 0,
                counts,
            }));
        }
        match &mut *stage {
            Stage::Used(state) => Some(change(state)),
            _ => None,
        }
    }

    fn first_progress(&self) -> Progress {
        let message = self.message();
        let header = |name| message.headers.get(name).and_then(HeaderValue::as_text);
        let (owner, seed) = if let Some(key) = self.idempotency_key() {
            let input = header(headers::FINGERPRINT).unwrap_or_default();
            let seed = derived_id([&key.as_bytes()[..], input.as_bytes()]);
            (seed.as_u64_pair().0, seed)
        } else {
            let id = self.message_id();
            let owner = derived_id([self.queue(), id.unwrap_or_default()].map(str::as_bytes));
            let carried = header(headers::PROGRESS).and_then(|it| Progress::parse(it.as_bytes()));
            if let Some(carried) = carried.filter(|it| it.owner == owner.as_u64_pair().0) {
                return carried;
            }
            // With the body, because other systems may give one ID to several messages.
            let seed = id.map(|_| derived_id([&owner.as_bytes()[..], &message.body[..]]));
            (owner.as_u64_pair().0, seed.unwrap_or_else(|| self.env().new_id()))
        };
        // Some brokers cut timestamps to seconds. With the last millisecond, derived IDs still sort after their cause.
        let second = message.timestamp.map_or(0, |time| time.timestamp().clamp(0, 1 << 37));
        let time = second.unsigned_abs() * 1_000 + 999;
        Progress { owner, seed: seed.as_u64_pair(), time, sent: Vec::new(), handled: Vec::new() }
    }

    /// Reads what earlier runs of a request have sent. Call it before a task or event becomes [`Outgoing`].
    pub(crate) async fn recall_sends(&self) -> Result<()> {
        let Some((requests, key)) = self.sends().requests.as_ref().zip(self.idempotency_key())
        else {
            return Ok(());
        };
        if self.with_sends(|state| state.is_recalled) != Some(false) {
            return Ok(());
        }
        // Boxed, because this future is part of that of each send.
        let earlier = Box::pin(requests.read(key)).await?;

        self.with_sends(|state| {
            let is_own = |it: &Progress| !state.is_recalled && it.owner == state.progress.owner;
            if let Some(earlier) = earlier.filter(is_own) {
                state.progress = earlier;
            }
            state.is_recalled = true;
        });
        Ok(())
    }

    /// As [`recall_sends`](Self::recall_sends), before a stored task. Lists need a time in its ID, so a request first stores that time.
    pub(crate) async fn keep_time(&self) -> Result<()> {
        self.recall_sends().await?;
        let unkept =
            self.with_sends(|state| (!state.is_time_kept).then(|| state.progress.to_text()));
        if let Some((requests, key)) = self.sends().requests.as_ref().zip(self.idempotency_key())
            && let Some(progress) = unkept.flatten().flatten()
        {
            Box::pin(requests.write(key, progress)).await?;
            self.with_sends(|state| state.is_time_kept = true);
        }
        Ok(())
    }

    /// `content` includes the kind and the target of the message. Returns `None` if a repeat cannot be recognized.
    pub(crate) fn outgoing(&self, content: &impl Serialize) -> Option<Outgoing> {
        let (seed, handler) = self.with_sends(|state| (state.progress.seed, state.handler))?;
        // A run that continues from a checkpoint leaves out the sends before it, and so could not count them.
        let checkpoint = self.task_result().and_then(|task| task.run.checkpoint());
        let numbers = [seed.0, seed.1, handler].map(u64::to_be_bytes);
        let salt = [numbers.as_flattened(), checkpoint.as_deref().unwrap_or_default()].concat();
        let content = fingerprint(&salt, content)?;
        let (number, time) = self.with_sends(|state| {
            let count = state.counts.entry(content).or_default();
            *count += 1;
            (*count - 1, if state.is_time_kept { state.progress.time } else { 0 })
        })?;
        let key = derived_id([&content.as_bytes()[..], &number.to_be_bytes()[..]]);
        Some(Outgoing { context: self.clone(), content, number: Some(number), key, time })
    }

    pub(super) fn has_sent(&self, mark: u64) -> bool {
        self.with_sends(|state| state.progress.sent.contains(&mark)).unwrap_or(false)
    }

    pub(super) fn set_sent(&self, mark: u64) {
        self.with_sends(|State { progress: Progress { sent, .. }, .. }| {
            if sent.len() < MAX_MARKS && !sent.contains(&mark) {
                sent.push(mark);
            }
        });
    }

    fn if_used(&self, change: impl FnOnce(&mut State)) {
        if let Stage::Used(state) = &mut *lock(&self.sends().stage) {
            change(state);
        }
    }

    /// Call it before the handler runs again with this context.
    pub(crate) fn restart_sends(&self) {
        self.if_used(|state| state.counts.clear());
    }

    /// Makes room, when no later run can repeat the sends so far.
    pub(super) fn forget_sends(&self) {
        self.if_used(|state| state.progress.sent.clear());
    }

    /// Runs one of several handlers of an event, unless it has succeeded before.
    pub(crate) async fn unless_handled<F>(
        &self,
        handler: u64,
        run: impl FnOnce() -> F,
    ) -> Result<(), HandlerError>
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let is_handled = self.with_sends(|state| {
            state.handler = handler;
            state.progress.handled.contains(&handler)
        });
        if is_handled != Some(true) {
            run().await?;
            self.with_sends(|state| state.progress.handled.push(handler));
        }
        Ok(())
    }

    /// Ends the attempt. After a failure, returns the progress for the next one, if the handler has made any.
    pub(crate) fn end_sends(&self, error: Option<&HandlerError>) -> Option<String> {
        let stage = std::mem::take(&mut *lock(&self.sends().stage));
        let (Stage::Used(state), Some(error)) = (stage, error) else { return None };
        let State { mut progress, is_recalled, counts, .. } = *state;
        if self.sends().requests.is_some() {
            return progress.to_text().filter(|_| is_recalled);
        }
        if counts.is_empty() && progress.handled.is_empty() {
            return None;
        }
        // A handler that polls sends the same again on purpose.
        if error.postponed().is_some() && !error.is_released() {
            progress.seed = self.env().new_id().as_u64_pair();
            progress.time = self.env().timestamp().timestamp_millis().unsigned_abs();
            progress.sent.clear();
        }
        progress.to_text()
    }
}

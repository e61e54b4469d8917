//! Remembers which handlers of steps commit their data together with their results.
//!
//! The arguments of a handler with a state do not show that. A call of `commit_reply` does, but a step can fail before it. So the store
//! has an item for each handler that has called it, and another one for each that has succeeded without the call.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Env, Result, sync::lock};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use crate::{
    message::derived_id,
    store::{Changes, ItemChange, Reach, Store, kinds::IDEMPOTENCY_KEY},
};

const RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const RENEWAL: TimeDelta = TimeDelta::days(1);

/// The result of the step waits for the write.
const MAX_WRITE_TIME: Duration = Duration::from_secs(1);

/// The handler of a step, in all processes. The default is an unknown one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepHandler {
    declared: Reach,
    id: Uuid,
}

impl StepHandler {
    /// `names` are those of its kind, of its service, queue or saga, and its own.
    pub(crate) fn new(declared: Reach, names: [&str; 3], version: u32) -> Self {
        let ([kind, owner, name], version) = (names.map(str::as_bytes), version.to_be_bytes());
        Self { declared, id: derived_id([b"reach of a handler", kind, owner, name, &version]) }
    }

    /// Whether its arguments rule out effects in external systems.
    pub(super) fn only_commits(self) -> bool {
        self.declared == Reach::Commits
    }

    pub(super) async fn reach(self, store: &dyn Store) -> Result<Reach> {
        let has = async |habit| {
            Result::Ok(store.item(IDEMPOTENCY_KEY, &self.key(habit)).await?.is_some())
        };
        let is_trusted = self.may_be_trusted()
            && has(Habit::Commits).await?
            && !has(Habit::OtherEffects).await?;
        Ok(if is_trusted { Reach::Commits } else { self.declared })
    }

    fn may_be_trusted(self) -> bool {
        self.declared == Reach::Unknown
    }

    fn key(self, habit: Habit) -> String {
        derived_id([&self.id.as_bytes()[..], &[habit as u8]]).to_string()
    }
}

/// What a run has shown about its handler. The numbers are part of stored keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Habit {
    Commits = 0,
    OtherEffects = 1,
}

/// When this process has last written each item.
type WriteTimes = HashMap<(Uuid, Habit), DateTime<Utc>>;

#[derive(Debug, Clone)]
pub(crate) struct Reaches {
    store: Option<Arc<dyn Store>>,
    env: Env,
    stored: Arc<Mutex<WriteTimes>>,
}

impl Reaches {
    pub(crate) fn new(store: Option<Arc<dyn Store>>, env: &Env) -> Self {
        Self { store, env: env.clone(), stored: Arc::default() }
    }

    /// Learns from one run. If the store fails, a later run writes again.
    pub(crate) async fn learn(
        &self,
        handler: StepHandler,
        has_prepared_result: bool,
        has_succeeded: bool,
    ) {
        let Some(store) = self.store.as_ref().filter(|_| handler.may_be_trusted()) else { return };
        let habit = match (has_prepared_result, has_succeeded) {
            (true, _) => Habit::Commits,
            (false, true) => Habit::OtherEffects,
            (false, false) => return,
        };
        let now = self.env.timestamp();
        if lock(&self.stored).get(&(handler.id, habit)).is_some_and(|at| now - *at < RENEWAL) {
            return;
        }
        let item = ItemChange::put(IDEMPOTENCY_KEY, handler.key(habit), Vec::new());
        let changes = Changes::new().item(item.due_at(self.env.timestamp_after(RETENTION)));
        // Boxed, because this future is part of that of each step.
        if matches!(Box::pin(timeout(MAX_WRITE_TIME, store.commit(changes))).await, Ok(Ok(()))) {
            lock(&self.stored).insert((handler.id, habit), now);
        }
    }
}

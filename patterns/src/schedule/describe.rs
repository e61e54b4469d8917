//! Turns the item of a schedule into what operators see.

use std::{collections::BTreeSet, sync::Arc};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Result;

use super::{
    info::{Definition, ScheduleInfo, ScheduleState},
    presence::Instances,
    record::Record,
};
use crate::store::{Item, Store, Tenant, has_run_time_scheduler, kinds::RUN_TIME_SCHEDULE};

/// Instances look at their schedules once a second, and the clock of the reader may be ahead.
const LATE_AFTER: TimeDelta = TimeDelta::seconds(5);

/// The running instances of a tenant at one time.
pub(super) struct Runners {
    instances: Instances,
    has_run_time_scheduler: bool,
    now: DateTime<Utc>,
}

impl Runners {
    pub(super) async fn read(
        store: &Arc<dyn Store>,
        tenant: &Tenant,
        now: DateTime<Utc>,
    ) -> Result<Self> {
        let instances = Instances::read(&**store, tenant, now).await?;
        Ok(Self {
            instances,
            has_run_time_scheduler: has_run_time_scheduler(store, tenant, now).await?,
            now,
        })
    }

    /// Returns `None` for a schedule that was removed.
    pub(super) fn describe(&self, kind: &str, item: &Item) -> Option<ScheduleInfo> {
        let (Self { instances, now, .. }, is_set_at_run_time) = (self, kind == RUN_TIME_SCHEDULE);
        let (tenant, name) = Tenant::split_item_key(&item.key);
        let (record, definition, unreadable) = match Record::decode(Some(item)) {
            Ok(mut record) => {
                let definition = record.definition.take()?;
                (record, definition, None)
            }
            Err(error) => (Record::default(), Definition::default(), Some(error.to_string())),
        };
        let (same, others) = if is_set_at_run_time {
            (usize::from(self.has_run_time_scheduler), Vec::new())
        } else {
            let (same, others): (Vec<_>, _) =
                instances.definitions(name).partition(|it| **it == definition);
            (same.len(), others)
        };
        let state = if unreadable.is_some() {
            ScheduleState::Failing
        } else if same == 0 && others.is_empty() {
            ScheduleState::Undefined
        } else if record.is_paused {
            ScheduleState::Paused
        } else if record.failure.is_some() {
            ScheduleState::Failing
        } else {
            ScheduleState::Active
        };
        let next_run =
            record.next.filter(|_| matches!(state, ScheduleState::Active | ScheduleState::Failing));
        Some(ScheduleInfo {
            tenant,
            name: record.label.unwrap_or_else(|| name.to_owned()),
            is_set_at_run_time,
            definition,
            state,
            is_paused: record.is_paused,
            instances: same,
            waiting_definitions: BTreeSet::from_iter(others).into_iter().cloned().collect(),
            next_run,
            is_late: next_run.is_some_and(|next| *now - next > LATE_AFTER),
            last_run: record.last_run,
            last_skip: record.last_skip,
            requested_run: record.requested.map(|request| request.id),
            problem: unreadable.or(record.failure),
        })
    }
}

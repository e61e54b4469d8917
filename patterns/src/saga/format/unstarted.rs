//! Stores a saga that has not run yet, for an instance with its function.

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Env;
use serde_json::Value;

use super::{
    conversation::Conversation,
    info::SagaInfo,
    journal::{Cause, JournalEntry},
    lanes::function_lane,
    storage::{UNFINISHED, encode, journal_name},
};
use crate::store::{Changes, Expected, Lane, Tenant};

/// A store wakes its subscribers only for what is due by its own clock.
const CLOCK_MARGIN: TimeDelta = TimeDelta::seconds(1);

/// Returns the state of a saga that a client starts.
pub(crate) fn of_client(
    id: &str,
    name: &str,
    input: Value,
    conversation: Conversation,
    env: &Env,
) -> SagaInfo {
    let mut info = SagaInfo::new(id, name, env.new_id(), env.timestamp());
    info.conversation = Some(conversation);
    (info.start_input, info.has_run_journal) = (Some(input), true);
    info
}

/// The commit conflicts if a saga has the ID.
pub(crate) fn changes(info: &SagaInfo, tenant: &Tenant, now: DateTime<Utc>) -> Changes {
    let item = info.put(UNFINISHED, None).expect(Expected::Absent);
    let lane = Lane::new(tenant.clone(), function_lane(&info.name));
    let mut changes = Changes::new().item(item.in_lane(lane).due_at(now - CLOCK_MARGIN));
    if let Some(input) = info.start_input.as_ref().filter(|_| info.has_run_journal) {
        let start = JournalEntry::new(now, Cause::Started(input.clone()));
        changes = changes.append(journal_name(&info.id), 1, encode(&start));
    }
    changes
}

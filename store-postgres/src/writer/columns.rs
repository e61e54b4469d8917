//! The arguments of `postrider.commit_group`.

use std::collections::{HashMap, HashSet};

use chrono::{DateTime, Datelike, SubsecRound, Utc};
use postrider_patterns::store::{Append, EventRecord, Expected, ExpectedItem, INDEXES, ItemChange};
use postrider_postgres::Value;
use uuid::Uuid;

use super::commit::Commit;
use crate::changes::{limit_time, to_integer};

/// The changes of a group as arrays, which the server reads faster than JSON.
#[derive(Default)]
pub(super) struct Columns<'a> {
    expected_streams: Vec<&'a str>,
    expected_versions: Vec<i64>,
    required_kinds: Vec<&'a str>,
    required_keys: Vec<&'a str>,
    required_versions: Vec<i64>,
    event_streams: Vec<&'a str>,
    event_versions: Vec<i64>,
    event_ids: Vec<Uuid>,
    event_types: Vec<&'a str>,
    event_type_versions: Vec<i64>,
    event_times: Vec<DateTime<Utc>>,
    event_data: Vec<&'a [u8]>,
    event_origins: Vec<Option<&'a [u8]>>,
    continued_journals: Vec<&'a str>,
    continued_numbers: Vec<i64>,
    entry_journals: Vec<&'a str>,
    entry_numbers: Vec<i64>,
    entry_data: Vec<&'a [u8]>,
    deleted_journals: Vec<&'a str>,
    item_actions: Vec<&'a str>,
    item_kinds: Vec<&'a str>,
    item_keys: Vec<&'a str>,
    item_versions: Vec<Option<i64>>,
    item_data: Vec<Option<&'a [u8]>>,
    item_dues: Vec<Option<DateTime<Utc>>>,
    item_owners: Vec<Option<Uuid>>,
    item_tenants: Vec<Option<&'a str>>,
    item_lanes: Vec<Option<&'a str>>,
    index_keys: [Vec<Option<&'a [u8]>>; INDEXES],
    pub(super) message_keys: Vec<&'a str>,
    message_data: Vec<&'a [u8]>,
    message_tenants: Vec<&'a str>,
    published: Vec<i64>,

    /// For each message. `None` unless it may be left out.
    exchanges: Vec<Option<&'a str>>,
    routing_keys: Vec<&'a str>,
    /// The keys of the messages so far.
    used_keys: HashSet<&'a str>,
    /// The version of each stream after the changes so far.
    streams: HashMap<&'a str, u64>,
    /// The last number of each journal after the changes so far. `None` if it is deleted.
    journals: HashMap<&'a str, Option<u64>>,
    items: HashSet<(&'a str, &'a str)>,
}

impl<'a> Columns<'a> {
    /// Returns `None` if the changes conflict with each other, depend on their order, or are of a rare kind.
    pub(super) fn of(commits: impl IntoIterator<Item = &'a Commit>) -> Option<Self> {
        let mut columns = Self::default();
        commits.into_iter().try_for_each(|commit| columns.add(commit))?;
        Some(columns)
    }

    fn add(&mut self, Commit { changes, envelopes, .. }: &'a Commit) -> Option<()> {
        changes.erased_streams.is_empty().then_some(())?;
        for (stream, version) in &changes.expected_streams {
            self.advance_stream(stream, *version, *version)?;
        }
        changes.expected_items.iter().try_for_each(|item| self.require(item))?;
        changes.events.iter().try_for_each(|event| self.add_event(event))?;
        changes.appends.iter().try_for_each(|entry| self.add_entry(entry))?;
        for journal in &changes.deleted_journals {
            self.journals.insert(journal, None);
            self.deleted_journals.push(journal);
        }
        changes.items.iter().try_for_each(|change| self.add_item(change))?;
        for (message, envelope) in changes.messages.iter().zip(envelopes) {
            self.message_keys.push(&message.key);
            self.message_data.push(envelope);
            self.message_tenants.push(message.tenant.as_str());
            // A new subscriber must not receive a message without the later ones of its key.
            let may_be_left_out = self.used_keys.insert(&message.key) && message.may_be_left_out;
            let address = &message.envelope.address;
            self.exchanges.push(may_be_left_out.then(|| address.exchange_name()));
            self.routing_keys.push(if may_be_left_out { address.routing_key() } else { "" });
        }
        self.published.extend(changes.published.iter().copied().map(to_integer));
        Some(())
    }

    fn advance_stream(&mut self, stream: &'a str, from: u64, to: u64) -> Option<()> {
        let Some(version) = self.streams.insert(stream, to) else {
            self.expected_streams.push(stream);
            self.expected_versions.push(to_integer(from));
            return Some(());
        };
        (version == from).then_some(())
    }

    fn require(&mut self, item: &'a ExpectedItem) -> Option<()> {
        self.items.insert((&item.kind, &item.key)).then_some(())?;
        self.required_kinds.push(&item.kind);
        self.required_keys.push(&item.key);
        self.required_versions.push(to_integer(item.version));
        Some(())
    }

    fn add_event(&mut self, event: &'a EventRecord) -> Option<()> {
        self.advance_stream(&event.stream, event.version.checked_sub(1)?, event.version)?;
        self.event_streams.push(&event.stream);
        self.event_versions.push(to_integer(event.version));
        self.event_ids.push(event.id);
        self.event_types.push(&event.event_type);
        self.event_type_versions.push(event.type_version.into());
        self.event_times.push(time(event.time)?);
        self.event_data.push(&event.data);
        self.event_origins.push(event.origin.as_deref());
        Some(())
    }

    fn add_entry(&mut self, entry: &'a Append) -> Option<()> {
        let previous = entry.number.checked_sub(1)?;
        match self.journals.insert(&entry.journal, Some(entry.number)) {
            Some(last) if last != Some(previous) => return None,
            None if previous > 0 => {
                self.continued_journals.push(&entry.journal);
                self.continued_numbers.push(to_integer(previous));
            }
            _ => {}
        }
        self.entry_journals.push(&entry.journal);
        self.entry_numbers.push(to_integer(entry.number));
        self.entry_data.push(&entry.data);
        Some(())
    }

    fn add_item(&mut self, change: &'a ItemChange) -> Option<()> {
        self.items.insert((&change.kind, &change.key)).then_some(())?;
        let lane = change.lane.as_ref().map(|lane| (lane.tenant.as_str(), &*lane.name));
        let (action, version) = match (&change.data, change.expected) {
            (Some(_), Expected::Absent) => ("create", None),
            // `put` takes the default lane for none.
            (Some(_), Expected::Any) if lane != Some(("", "")) => ("put", None),
            (Some(_), Expected::Version(version)) => ("update", Some(version)),
            (None, Expected::Version(version)) => ("delete", Some(version)),
            (None, Expected::Any) => ("discard", None),
            _ => return None,
        };
        self.item_actions.push(action);
        self.item_kinds.push(&change.kind);
        self.item_keys.push(&change.key);
        self.item_versions.push(version.map(to_integer));
        self.item_data.push(change.data.as_deref());
        self.item_dues.push(match change.due {
            Some(due) => Some(time(due)?),
            None => None,
        });
        self.item_owners.push(change.owner);
        for (column, key) in self.index_keys.iter_mut().zip(change.index_keys.all()) {
            column.push(key);
        }
        self.item_tenants.push(lane.map(|(tenant, _)| tenant));
        self.item_lanes.push(lane.map(|(_, name)| name));
        Some(())
    }

    pub(super) fn without_messages(self) -> Self {
        let (message_keys, message_data, message_tenants) = Default::default();
        Self { message_keys, message_data, message_tenants, ..self }
    }

    /// Returns the last parameters of `postrider.unwanted_events`, if any message may be left out.
    pub(super) fn event_addresses(&self) -> Option<[&dyn Value; 2]> {
        let columns: [&dyn Value; 2] = [&self.exchanges, &self.routing_keys];
        self.exchanges.iter().any(Option::is_some).then_some(columns)
    }

    /// In the order of the parameters.
    pub(super) fn values(&self) -> [&dyn Value; 37] {
        [
            &self.expected_streams,
            &self.expected_versions,
            &self.required_kinds,
            &self.required_keys,
            &self.required_versions,
            &self.event_streams,
            &self.event_versions,
            &self.event_ids,
            &self.event_types,
            &self.event_type_versions,
            &self.event_times,
            &self.event_data,
            &self.event_origins,
            &self.continued_journals,
            &self.continued_numbers,
            &self.entry_journals,
            &self.entry_numbers,
            &self.entry_data,
            &self.deleted_journals,
            &self.item_actions,
            &self.item_kinds,
            &self.item_keys,
            &self.item_versions,
            &self.item_data,
            &self.item_dues,
            &self.item_owners,
            &self.item_tenants,
            &self.item_lanes,
            &self.index_keys[0],
            &self.index_keys[1],
            &self.index_keys[2],
            &self.index_keys[3],
            &self.index_keys[4],
            &self.message_keys,
            &self.message_data,
            &self.message_tenants,
            &self.published,
        ]
    }
}

/// Returns the time that the JSON of a change would store, or `None` if the server would not accept it there.
fn time(time: DateTime<Utc>) -> Option<DateTime<Utc>> {
    (time.year() >= 1).then(|| limit_time(time).trunc_subsecs(6))
}

//! Chooses the record of a schedule.
//!
//! Its key has the first name of the schedule, so that a release from before a rename shares it. If another service has
//! that record for another definition, the key also has the name of the service.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::Result;

use super::{builder::Checked, entry::Shared, record::Record};
use crate::store::{ItemChange, kinds::SCHEDULE_SERVICES};

/// The defined schedules of a tenant, by the names in their keys.
pub(super) type Records<'a> = BTreeMap<&'a str, Record>;

#[derive(Debug, Clone, Default)]
pub(super) struct Slot {
    /// The name in the key of the record.
    pub(super) name: String,
    /// The name for operators, if that is another one.
    pub(super) label: Option<String>,
    /// Adds the service to those of the record. It must be committed together with that.
    pub(super) services: Option<ItemChange>,
    /// The state to begin with, if there is no record yet.
    pub(super) first: Option<Record>,
}

/// Returns the name of a schedule that has a record for its service alone.
pub(super) fn qualified(name: &str, service: &str) -> String {
    format!("{name}@{service}")
}

impl Slot {
    pub(super) fn new(name: &str, listed_as: &str) -> Self {
        let label = (name != listed_as).then(|| listed_as.to_owned());
        Self { name: name.to_owned(), label, ..Self::default() }
    }

    /// `taken` are the names of all schedules of this instance.
    pub(super) async fn choose(
        shared: &Shared,
        schedule: &Checked,
        records: &Records<'_>,
        taken: &BTreeSet<String>,
    ) -> Result<Self> {
        let plain: Vec<_> = schedule.names().map(str::to_owned).collect();
        let plain = Self::among(&plain, records, taken);
        let Some(service) = &shared.service else { return Ok(plain) };
        let own: Vec<_> = schedule.names().map(|name| qualified(name, service)).collect();
        let own = Self::among(&own, records, taken);
        if records.contains_key(&*own.name) {
            return Ok(own);
        }
        let key = shared.tenant.item_key(&plain.name);
        let item = shared.clients.store.item(SCHEDULE_SERVICES, &key).await?;
        let known: BTreeSet<String> =
            item.and_then(|item| serde_json::from_slice(&item.data).ok()).unwrap_or_default();
        let mut services = BTreeSet::from([service.clone()]);
        if let Some((record, stored)) =
            records.get(&*plain.name).and_then(|it| Some((it, it.definition.as_ref()?)))
        {
            let is_same_work = stored.action == schedule.definition.action;
            if *stored == schedule.definition {
                services.extend(known.iter().cloned());
            // Of a record without services, only the action tells whether it is that of an earlier deploy.
            } else if !(known.contains(service) || (known.is_empty() && is_same_work)) {
                let was_shared = known.is_empty() || is_same_work;
                return Ok(Self { first: was_shared.then(|| record.split_off()), ..own });
            }
        }
        let json = serde_json::to_vec(&services).expect("JSON can represent names");
        let services = (services != known).then(|| ItemChange::put(SCHEDULE_SERVICES, key, json));
        Ok(Self { services, ..plain })
    }

    /// Returns the record with the latest tick. `names` has the current name last.
    fn among(names: &[String], records: &Records<'_>, taken: &BTreeSet<String>) -> Self {
        let current = names.last().map_or("", String::as_str);
        // The program may have dropped the former name since.
        let labelled = records
            .iter()
            .filter(|(name, it)| it.label.as_deref() == Some(current) && !taken.contains(**name));
        let found = names.iter().filter_map(|name| records.get_key_value(&**name)).chain(labelled);
        let latest = found.rev().max_by_key(|(_, record)| record.handled).map(|(name, _)| *name);
        Self::new(latest.unwrap_or(&names[0]), current)
    }
}

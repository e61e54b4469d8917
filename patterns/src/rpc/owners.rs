//! Records the entity type and the first service of each command, so that its name has one owner.
//!
//! While a service is renamed or a handler is moved, the repeat of a command can reach the other service. So both keep its key
//! under the name of the first one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};

use crate::{
    background::repeat_on_conflict,
    store::{
        Changes, Expected, ItemChange, ItemQuery, Store, decode, encode, kinds::COMMAND_OWNER,
    },
    version::Accepts,
};

/// After this time without an instance, another type of entity can take a name.
const RETENTION: TimeDelta = TimeDelta::days(7);

const RENEWAL: Duration = Duration::from_secs(12 * 60 * 60);

/// A start does not wait longer for its store. The first command then does.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// The stored form.
#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    service: String,
    /// The current name of the command.
    name: String,
    entity: Option<String>,
    seen_at: DateTime<Utc>,
}

/// The commands of one server.
#[derive(Debug)]
pub(super) struct Owners {
    /// `None` unless it is a server of commands with a store.
    store: Option<Arc<dyn Store>>,
    service: String,
    /// The name and the entity type of each, by its first name.
    commands: BTreeMap<String, (String, Option<&'static str>)>,
    first_services: OnceCell<BTreeMap<String, String>>,
}

impl Owners {
    /// Fails with [`ErrorKind::Mismatch`] if another type of entity has the name of a command.
    pub(super) async fn start(
        store: Option<Arc<dyn Store>>,
        service: &str,
        handlers: Vec<&Accepts>,
    ) -> Result<Arc<Self>> {
        let describe =
            |it: &Accepts| (it.first_name().to_owned(), (it.name.clone(), it.entity_type));
        let commands = handlers.into_iter().map(describe).collect();
        let owners =
            Self { store, service: service.to_owned(), commands, first_services: OnceCell::new() };
        if let Ok(Err(error)) = timeout(START_TIMEOUT, owners.first_service("")).await
            && error.kind() == ErrorKind::Mismatch
        {
            return Err(error);
        }
        Ok(Arc::new(owners))
    }

    /// Returns the service under which a command has its idempotency keys.
    pub(super) async fn first_service(&self, first_name: &str) -> Result<&str> {
        let Some(store) = &self.store else { return Ok(&self.service) };
        let register = || Box::pin(repeat_on_conflict(|| self.register(&**store)));
        Ok(self
            .first_services
            .get_or_try_init(register)
            .await?
            .get(first_name)
            .unwrap_or(&self.service))
    }

    /// Runs until it is dropped, if a command has an entity.
    pub(super) async fn renew(self: Arc<Self>) {
        let has_entities = self.commands.values().any(|(_, entity)| entity.is_some());
        let Some(store) = self.store.as_ref().filter(|_| has_entities) else { return };
        loop {
            sleep(RENEWAL).await;
            let _repeated_within_the_retention = self.register(&**store).await;
        }
    }

    async fn register(&self, store: &dyn Store) -> Result<BTreeMap<String, String>> {
        let now = store.timestamp();
        let mut services = BTreeMap::new();
        let mut changes = Changes::new();
        for (first_name, (name, entity)) in &self.commands {
            let item = store.item(COMMAND_OWNER, first_name).await?;
            let stored = item.as_ref().map(|item| decode::<Owner>(&item.data)).transpose()?;
            let mut owner = Owner {
                service: self.service.clone(),
                name: name.clone(),
                entity: entity.map(str::to_owned),
                seen_at: now,
            };
            let mut is_current = false;
            if let Some(stored) = stored {
                stored.check(&owner)?;
                is_current = entity.is_none()
                    || (stored.entity == owner.entity
                        && stored.name == *name
                        && stored.seen_at + RENEWAL > now);
                owner.service = stored.service;
            }
            if !is_current {
                let expected =
                    item.map_or(Expected::Absent, |item| Expected::Version(item.version));
                changes.items.push(
                    ItemChange::put(COMMAND_OWNER, first_name, encode(&owner)?).expect(expected),
                );
            }
            services.insert(first_name.clone(), owner.service);
        }
        if !changes.is_empty() {
            store.commit(changes).await?;
        }
        Ok(services)
    }
}

impl Owner {
    fn check(&self, new: &Self) -> Result<()> {
        let (Some(stored), Some(own)) = (&self.entity, &new.entity) else { return Ok(()) };
        if stored == own || new.seen_at - self.seen_at > RETENTION {
            return Ok(());
        }
        let why = format!(
            "the command '{}' is for the entity type '{own}' here, and for '{stored}' in the service '{}'; rename one of the \
             commands. A name is free a week after its last instance",
            new.name, self.service
        );
        Err(Error::new(ErrorKind::Mismatch, "start", why).with_outage_mark(false))
    }
}

/// Returns the current and the first names of the commands to a type of entity.
pub(crate) async fn commands_of(store: &dyn Store, entity_type: &str) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for item in store.items(&ItemQuery::new(COMMAND_OWNER, usize::MAX)).await? {
        let owner: Owner = decode(&item.data)?;
        if owner.entity.as_deref() == Some(entity_type) {
            names.extend([item.key, owner.name]);
        }
    }
    Ok(names)
}

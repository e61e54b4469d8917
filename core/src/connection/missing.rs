//! The resources that a transport has not restored yet.

use std::collections::BTreeMap;

use crate::{Escaped, EventSender, MissingResource, TransportEvent};

#[derive(Debug)]
struct Entry {
    resource: MissingResource,
    /// After a [`TransportEvent::NotRestored`], a [`TransportEvent::ResourceRestored`] must follow.
    is_reported: bool,
}

/// The list behind [`Health::missing`](crate::Health::missing). It logs its changes, and sends their events.
#[derive(Debug)]
pub struct MissingResources {
    url: String,
    events: EventSender,
    entries: BTreeMap<String, Entry>,
}

impl MissingResources {
    /// `url` is logged, and must not contain a password.
    #[must_use]
    pub const fn new(url: String, events: EventSender) -> Self {
        Self { url, events, entries: BTreeMap::new() }
    }

    #[must_use]
    pub fn contains(&self, entity: &str) -> bool {
        self.entries.contains_key(entity)
    }

    #[must_use]
    pub fn list(&self) -> Vec<MissingResource> {
        self.entries.values().map(|entry| entry.resource.clone()).collect()
    }

    /// Adds a resource or updates its cause, without reporting it.
    pub fn note(&mut self, resource: MissingResource) {
        let is_reported = self.entries.get(&resource.entity).is_some_and(|it| it.is_reported);
        self.entries.insert(resource.entity.clone(), Entry { resource, is_reported });
    }

    /// Reports a resource, unless that was done already.
    pub fn report(&mut self, resource: MissingResource) {
        if !self.entries.get(&resource.entity).is_some_and(|it| it.is_reported) {
            self.announce(&resource);
        }
        self.entries.insert(resource.entity.clone(), Entry { resource, is_reported: true });
    }

    /// Reports all resources, also those that an earlier connection has reported.
    pub fn report_all(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.is_reported = true);
        self.entries.values().for_each(|entry| self.announce(&entry.resource));
    }

    /// Removes a resource, and reports that if it was reported as missing.
    pub fn clear(&mut self, entity: &str) {
        if self.entries.remove(entity).is_some_and(|entry| entry.is_reported) {
            tracing::info!(entity = %Escaped(entity), url = self.url, "resource restored");
            self.events.send(TransportEvent::ResourceRestored { entity: entity.to_owned() });
        }
    }

    /// Reports these resources, and clears all others.
    pub fn replace(&mut self, missing: Vec<MissingResource>) {
        let is_restored = |entity: &&String| missing.iter().all(|it| it.entity != **entity);
        let restored: Vec<_> = self.entries.keys().filter(is_restored).cloned().collect();
        missing.into_iter().for_each(|resource| self.report(resource));
        restored.iter().for_each(|entity| self.clear(entity));
    }

    fn announce(&self, resource: &MissingResource) {
        let MissingResource { entity, cause, .. } = resource.clone();
        tracing::warn!(
            entity = %Escaped(&entity), cause = %Escaped(&cause), url = self.url,
            "cannot restore resource; retrying"
        );
        self.events.send(TransportEvent::NotRestored { entity, cause });
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn reports_each_resource_once_and_then_its_return() {
        let sender = EventSender::default();
        let (mut events, mut missing) =
            (sender.subscribe(), MissingResources::new("a".into(), sender));
        let mut changes = || {
            let change = |event| match event {
                TransportEvent::NotRestored { entity, .. } => format!("-{entity}"),
                TransportEvent::ResourceRestored { entity } => format!("+{entity}"),
                other => panic!("{other:?}"),
            };
            from_fn(|| events.next().now_or_never().flatten()).map(change).collect::<String>()
        };
        let resource =
            |entity: &str, cause: &str| MissingResource::new(entity.into(), cause.into());
        missing.note(resource("quiet", "new"));
        missing.replace(vec![resource("a", "first"), resource("b", "first")]);
        assert_eq!(changes(), "-a-b");
        missing.replace(vec![resource("b", "second"), resource("c", "first")]);
        assert_eq!(changes(), "-c+a");
        assert_eq!(missing.list(), [resource("b", "second"), resource("c", "first")]);
        missing.note(resource("d", "new"));
        missing.report_all();
        missing.clear("d");
        assert_eq!(changes(), "-b-c-d+d");
    }
}

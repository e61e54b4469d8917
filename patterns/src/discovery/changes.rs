use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use postrider_core::watch;

use super::{
    Instance,
    instance_table::{Departure, Key, MemberState},
    registry::Shared,
};

/// A change of the known instances.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// An instance was announced.
    Joined(Arc<Instance>),
    /// The announced properties or the health changed.
    Changed(Arc<Instance>),
    /// The instance left.
    Left(Arc<Instance>),
    /// The lease of the instance expired.
    Expired(Arc<Instance>),
}

impl Change {
    /// Returns the instance.
    #[must_use]
    pub const fn instance(&self) -> &Arc<Instance> {
        match self {
            Self::Joined(it) | Self::Changed(it) | Self::Left(it) | Self::Expired(it) => it,
        }
    }
}

/// The changes of the known instances, starting with the current ones.
///
/// A slow reader skips intermediate changes: several changes of an instance become one, or none if it joined and left.
/// Memory is bounded by the number of instances.
#[derive(Debug)]
pub struct Changes {
    shared: Arc<Shared>,
    revision: watch::Receiver<u64>,
    service: Option<String>,
    known: BTreeMap<Key, (Arc<Instance>, Arc<MemberState>)>,
    pending: VecDeque<Change>,
}

impl Changes {
    pub(super) fn new(shared: Arc<Shared>, service: Option<String>) -> Self {
        let mut revision = shared.revision.subscribe();
        revision.mark_changed();
        let (known, pending) = (BTreeMap::new(), VecDeque::new());
        Self { shared, revision, service, known, pending }
    }

    /// Returns the next change, or `None` after the registry was dropped or the transport closed. Cancellation
    /// safe.
    pub async fn next(&mut self) -> Option<Change> {
        loop {
            if let Some(change) = self.pending.pop_front() {
                return Some(change);
            }
            self.revision.changed().await.ok()?;
            self.compare();
        }
    }

    fn compare(&mut self) {
        let instance_table = self.shared.instance_table();
        let belongs = |key: &Key| self.service.as_ref().is_none_or(|service| *service == key.0);
        let now: BTreeMap<Key, (Arc<Instance>, Arc<MemberState>)> = instance_table
            .members()
            .filter(|(key, _)| belongs(key))
            .map(|(key, member)| {
                (key.clone(), (Arc::clone(&member.instance), Arc::clone(&member.state_handle)))
            })
            .collect();
        drop(instance_table);
        for (key, (instance, state_handle)) in &self.known {
            if !now.contains_key(key) {
                let instance = Arc::clone(instance);
                self.pending.push_back(match state_handle.end.get() {
                    Some(Departure::Left) => Change::Left(instance),
                    _ => Change::Expired(instance),
                });
            }
        }
        for (key, (instance, _)) in &now {
            match self.known.get(key) {
                None => self.pending.push_back(Change::Joined(Arc::clone(instance))),
                Some((known, _)) if known != instance => {
                    self.pending.push_back(Change::Changed(Arc::clone(instance)));
                }
                Some(_) => {}
            }
        }
        self.known = now;
    }
}

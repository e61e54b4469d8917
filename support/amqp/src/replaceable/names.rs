//! The names of replaceable queues on one connection.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use postrider_core::{Address, Binding, Envelope};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::lock;

/// The length of the last group of a UUID.
const DIGITS: usize = 12;

const MAX_NAME_BYTES: usize = 255;

/// Returns a name of the same form for another `purpose`, so that the same permissions and policies apply to it.
pub(super) fn sibling(name: &str, purpose: &str) -> String {
    let hash = Uuid::new_v5(&Uuid::nil(), format!("{purpose} {name}").as_bytes());
    let digits = &hash.simple().to_string()[32 - DIGITS..];
    let is_id = |bytes: &[u8]| bytes.iter().all(u8::is_ascii_hexdigit);
    if let Some(start) = name.as_bytes().windows(DIGITS).rposition(is_id) {
        return format!("{}{digits}{}", &name[..start], &name[start + DIGITS..]);
    }
    let fits = |end: &usize| name.is_char_boundary(*end);
    let end = (0..MAX_NAME_BYTES - DIGITS).rev().find(fits).unwrap_or(0);
    format!("{}.{digits}", &name[..end])
}

/// What keeps the inlet of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Anchor {
    /// The queue has no inlet, or it may be incomplete.
    #[default]
    None,
    Queue,
    Lease,
}

#[derive(Debug, Default)]
pub(super) struct Route {
    pub(super) anchor: Anchor,
    /// Whether an inlet may exist.
    pub(super) has_inlet: bool,
    /// The bindings of the queue, which its second inlet takes over.
    pub(super) bindings: Vec<Binding>,
}

#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The name on the broker, after the first declaration.
    pub(super) name: OnceLock<Arc<str>>,
    /// Locked while the queue or its exchanges are changed.
    pub(super) route: tokio::sync::Mutex<Route>,
}

/// The replaceable queues of a connection, by their declared names.
#[derive(Debug, Default)]
pub(crate) struct ReplaceableQueues {
    entries: Mutex<HashMap<String, Arc<Entry>>>,
    /// Spares publishers the lock.
    has_replaced: AtomicBool,
    pub(super) changed: Notify,
}

impl ReplaceableQueues {
    pub(super) fn add(&self, queue: &str) -> Arc<Entry> {
        self.changed.notify_one();
        lock(&self.entries).entry(queue.to_owned()).or_default().clone()
    }

    pub(super) fn get(&self, queue: &str) -> Option<Arc<Entry>> {
        lock(&self.entries).get(queue).cloned()
    }

    pub(super) fn declared_names(&self) -> Vec<String> {
        lock(&self.entries).keys().cloned().collect()
    }

    /// Keeps an entry that another task than the caller uses.
    pub(super) fn forget(&self, queue: &str, entry: &Arc<Entry>) {
        let mut entries = lock(&self.entries);
        if Arc::strong_count(entry) == 2 {
            entries.remove(queue);
        }
    }

    pub(super) fn set_replaced(&self) {
        self.has_replaced.store(true, Ordering::Release);
    }

    /// Whether the queue was declared on this connection.
    pub(crate) fn contains(&self, queue: &str) -> bool {
        self.get(queue).is_some_and(|entry| entry.name.get().is_some())
    }

    /// Returns the name on the broker if it differs from the declared one.
    pub(crate) fn replacement(&self, queue: &str) -> Option<Arc<str>> {
        if !self.has_replaced.load(Ordering::Acquire) {
            return None;
        }
        self.get(queue)?.name.get().filter(|name| ***name != *queue).cloned()
    }

    /// Directs a message and its replies to the replacements of queues.
    pub(crate) fn readdress(&self, envelope: &mut Envelope) {
        if let Address::Queue(queue) = &envelope.address
            && let Some(name) = self.replacement(queue)
        {
            envelope.address = Address::queue(name.to_string());
        }
        if let Some(name) = envelope.message.reply_to.as_deref().and_then(|it| self.replacement(it))
        {
            envelope.message.reply_to = Some(name.to_string().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sibling_differs_only_in_the_end_of_the_id() {
        let name = "caché.0192f0c1-7b3e-7c4d-8e5f-0123456789ab.events";
        let (inlet, lease) = (sibling(name, "inlet"), sibling(name, "lease"));
        assert!(inlet != name && inlet != lease && inlet == sibling(name, "inlet"));
        let id = inlet.strip_prefix("caché.").and_then(|rest| rest.strip_suffix(".events"));
        assert!(id.is_some_and(|id| id.starts_with("0192f0c1-7b3e-7c4d-8e5f-")), "{inlet}");
        assert!(id.is_some_and(|id| Uuid::parse_str(id).is_ok()), "{inlet}");
    }

    #[test]
    fn a_sibling_of_a_name_without_an_id_has_a_suffix_and_fits() {
        assert!(sibling("cache", "inlet").starts_with("cache."));
        let long = |last: char| sibling(&format!("x{}{last}", "ü".repeat(126)), "inlet");
        assert!(long('y').len() <= MAX_NAME_BYTES && long('y') != long('z'));
    }
}

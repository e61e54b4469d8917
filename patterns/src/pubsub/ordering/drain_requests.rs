//! The keys of a partition that wait for their drain, or are in it.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, Weak},
};

use postrider_core::{Message, sync::lock};
use tokio::sync::Notify;

use crate::dead_letters::listed_keys;

const MAX_IDS: usize = 64;

/// The keys of one request that are not drained yet. It ends when its handler drops it.
pub(super) type Request = Arc<Mutex<BTreeSet<String>>>;

#[derive(Debug, Default)]
pub(super) struct DrainRequests {
    open: Mutex<Vec<Weak<Mutex<BTreeSet<String>>>>>,
    /// The latest drains whose list of keys has arrived.
    listed: Mutex<VecDeque<String>>,
    finished: Notify,
}

/// Withdraws its request when it is dropped.
pub(super) struct Ticket<'a>(&'a DrainRequests, Request);

impl Ticket<'_> {
    pub(super) fn is_done(&self) -> bool {
        lock(&self.1).is_empty()
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        lock(&self.1).clear();
        self.0.finished.notify_waiters();
    }
}

impl DrainRequests {
    pub(super) fn add(&self, keys: BTreeSet<String>) -> Ticket<'_> {
        let request = Arc::new(Mutex::new(keys));
        lock(&self.open).push(Arc::downgrade(&request));
        Ticket(self, request)
    }

    /// Notes a request that lists keys. Call it in the order of the queue: handlers start in any order, and each request
    /// that overtook the list would take a place of the prefetch until its key is drained.
    pub(super) fn note_list(&self, request: &Message) {
        if let Some((id, _)) = listed_keys(request).filter(|(_, keys)| !keys.is_empty()) {
            let mut listed = lock(&self.listed);
            listed.push_front(id.to_owned());
            listed.truncate(MAX_IDS);
        }
    }

    /// Whether the list of the drain `id` has arrived.
    pub(super) fn is_listed(&self, id: &str) -> bool {
        lock(&self.listed).iter().any(|it| it == id)
    }

    /// Returns the open requests, and their keys.
    pub(super) fn open(&self) -> (Vec<Request>, BTreeSet<String>) {
        let requests = self.requests();
        let keys = requests.iter().flat_map(|it| lock(it).clone()).collect();
        (requests, keys)
    }

    fn requests(&self) -> Vec<Request> {
        let mut open = lock(&self.open);
        open.retain(|it| it.strong_count() > 0);
        open.iter().filter_map(Weak::upgrade).collect()
    }

    /// A request that has come later stays open, because its dead letters may not have been read.
    pub(super) fn finish(&self, requests: &[Request], key: &str) {
        for request in requests {
            lock(request).remove(key);
        }
        self.finished.notify_waiters();
    }

    /// Waits until no request has the key. Cancellation safe.
    pub(super) async fn drained(&self, key: &str) {
        loop {
            let finished = self.finished.notified();
            if !self.requests().iter().any(|it| lock(it).contains(key)) {
                return;
            }
            finished.await;
        }
    }
}

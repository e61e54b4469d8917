//! Lets the messages of each key take turns, in a queue that has only this consumer and whose retries stay in the process.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use postrider_core::{Envelope, sync::lock};
use tokio::sync::oneshot::{self, Receiver, Sender, error::TryRecvError};

use super::EarlyFlush;

pub(crate) type KeyFunction = Box<dyn Fn(&Arc<Envelope>) -> Option<Arc<str>> + Send + Sync>;

/// For each key with unfinished messages, the receiver that is closed when the last of them has ended.
type LastOfKeys = Arc<Mutex<HashMap<Arc<str>, Receiver<()>>>>;

pub(crate) struct Turns {
    key: KeyFunction,
    /// Set if the consumer has batch handlers.
    batches: Option<EarlyFlush>,
    last: LastOfKeys,
}

impl Turns {
    pub(crate) fn new(key: KeyFunction, batches: Option<EarlyFlush>) -> Self {
        Self { key, batches, last: Arc::default() }
    }

    /// Call it in the order of arrival. Returns `None` for a message without a key.
    pub(super) fn join(&self, envelope: &Arc<Envelope>) -> Option<Turn> {
        let key = (self.key)(envelope)?;
        let (end, ended) = oneshot::channel();
        let earlier = lock(&self.last).insert(Arc::clone(&key), ended);
        let batches = self.batches.clone();
        Some(Turn { key, earlier, end: Some(end), batches, last: Arc::clone(&self.last) })
    }
}

/// Dropping it lets the next message of the key begin.
pub(super) struct Turn {
    key: Arc<str>,
    earlier: Option<Receiver<()>>,
    end: Option<Sender<()>>,
    batches: Option<EarlyFlush>,
    last: LastOfKeys,
}

impl Turn {
    pub(super) const fn must_wait(&self) -> bool {
        self.earlier.is_some()
    }

    pub(super) async fn wait(&mut self) {
        let Some(earlier) = self.earlier.take() else { return };
        // A batch has one message of each key. If it waited to fill, a busy key would advance only once in that time.
        let _flushing = self.batches.as_ref().map(EarlyFlush::begin);
        let _closed = earlier.await;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut last = lock(&self.last);
        self.end = None;
        if last.get_mut(&self.key).is_some_and(|it| it.try_recv() == Err(TryRecvError::Closed)) {
            last.remove(&self.key);
        }
    }
}

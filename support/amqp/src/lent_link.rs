//! Lets publishers use each other's links, so that a connection needs only as many as are busy at once.
//!
//! A link changes hands only while it has no messages. Each publisher therefore keeps its order, and a message that ends a link
//! affects no other publisher.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{PublisherOptions, sync::WeakList};
use tokio::time::sleep;

use crate::{Connection, PublisherLink, lock};

const IDLE_TIME: Duration = Duration::from_secs(5);

type Link = Arc<dyn PublisherLink>;

/// The link of one publisher.
#[derive(Debug)]
pub(crate) struct LentLink {
    /// The options that a link is opened with.
    kind: (bool, usize),
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    link: Option<Link>,
    /// Messages that are being sent, or have no verdict.
    uses: usize,
    was_used: bool,
    /// Whether a message has expired on the link, which the broker may have stopped reading.
    is_suspect: bool,
}

/// Keeps a link with its publisher.
#[derive(Debug)]
pub(crate) struct InUse(Arc<LentLink>);

impl Drop for InUse {
    fn drop(&mut self) {
        lock(&self.0.state).uses -= 1;
    }
}

impl LentLink {
    pub(crate) fn hold(self: &Arc<Self>) -> InUse {
        let mut state = lock(&self.state);
        (state.uses, state.was_used) = (state.uses + 1, true);
        InUse(self.clone())
    }

    pub(crate) fn get(&self) -> Option<Link> {
        let link = lock(&self.state).link.clone();
        link.filter(|link| link.is_open())
    }

    pub(crate) fn replace(&self, link: Option<Link>) -> Option<Link> {
        let mut state = lock(&self.state);
        state.is_suspect = false;
        std::mem::replace(&mut state.link, link)
    }

    pub(crate) fn set_suspect(&self) {
        lock(&self.state).is_suspect = true;
    }

    fn take_if(&self, is_wanted: impl FnOnce(&mut State) -> bool) -> Option<Link> {
        let mut state = lock(&self.state);
        let is_free = state.link.is_some() && state.uses == 0 && !state.is_suspect;
        (is_free && is_wanted(&mut state)).then(|| state.link.take())?
    }
}

/// The links of all publishers of a client.
#[derive(Debug, Default)]
pub(crate) struct LentLinks(WeakList<LentLink>);

impl LentLinks {
    pub(crate) fn add(&self, options: &PublisherOptions) -> Arc<LentLink> {
        let link = Arc::new(LentLink {
            kind: (options.confirms, options.window),
            state: Mutex::default(),
        });
        self.0.add(&link);
        link
    }

    /// Without confirms, it is never known that the broker has all messages of a link.
    fn lendable(&self) -> impl Iterator<Item = Arc<LentLink>> {
        self.0.alive().into_iter().filter(|it| it.kind.0)
    }

    pub(crate) fn borrow(&self, borrower: &LentLink) -> Option<Link> {
        let alike = self.lendable().filter(|it| it.kind == borrower.kind);
        alike.filter_map(|it| it.take_if(|_| true)).find(|link| link.is_open())
    }

    /// Closes idle links but one, and the spare channels of the connection. Never returns.
    pub(crate) async fn close_idle(&self, connection: &dyn Connection) {
        loop {
            sleep(IDLE_TIME).await;
            let holders: Vec<_> = self.lendable().filter(|it| it.get().is_some()).collect();
            let idle = holders
                .iter()
                .filter_map(|it| it.take_if(|state| !std::mem::take(&mut state.was_used)));
            idle.take(holders.len().saturating_sub(1)).for_each(|link| link.close());
            connection.close_spare();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PendingPublish;

    #[derive(Debug)]
    struct Open;

    impl PublisherLink for Open {
        fn is_open(&self) -> bool {
            true
        }

        fn publish(&self, _: &Arc<PendingPublish>) -> bool {
            true
        }
    }

    #[test]
    fn only_a_link_without_messages_changes_hands() {
        let (links, options) = (LentLinks::default(), PublisherOptions::default);
        let [owner, other] = [(); 2].map(|()| links.add(&options()));
        owner.replace(Some(Arc::new(Open)));
        let message = owner.hold();
        assert!(links.borrow(&other).is_none());
        drop(message);
        assert!(links.borrow(&links.add(&options().with_window(1))).is_none());
        other.replace(links.borrow(&other));
        assert!(owner.get().is_none() && other.get().is_some());
        other.set_suspect();
        assert!(links.borrow(&owner).is_none());

        let [owner, other] = [(); 2].map(|()| links.add(&options().with_confirms(false)));
        owner.replace(Some(Arc::new(Open)));
        assert!(links.borrow(&other).is_none());
    }
}

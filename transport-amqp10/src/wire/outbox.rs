//! What a publisher does with its link.

use std::{sync::Arc, time::Duration};

use postrider_amqp::PendingPublish;
use tokio::{sync::Notify, time::timeout};

use super::{
    WireState,
    sending::{Sending, Unsent},
    session::{LinkId, Output},
};

/// How often a closed link without credit looks whether its last messages have expired.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// Sends messages in the task of their publisher, or keeps them until its link has credit.
#[derive(Debug)]
pub(crate) struct Outbox {
    state: Arc<WireState>,
    link: LinkId,
    changed: Arc<Notify>,
}

impl Outbox {
    /// Without a `window` of unconfirmed messages, they are sent settled.
    pub(crate) fn new(state: &Arc<WireState>, window: Option<usize>) -> Self {
        let mut sending = Sending::default();
        // Messages beyond the window have expired without an outcome, so the broker is too far behind.
        sending.max_unsettled = window.map(|window| window.saturating_mul(2));
        let changed = sending.changed.clone();
        let link = state.traffic(|traffic| {
            let link = traffic.new_link();
            traffic.sending.insert(link, sending);
            link
        });
        Self { state: state.clone(), link, changed }
    }

    fn with<T>(&self, change: impl FnOnce(&mut Sending, &mut Output) -> T) -> T {
        self.state.traffic(|traffic| {
            change(traffic.sending.entry(self.link).or_default(), &mut traffic.output)
        })
    }

    /// Call this before attaching a link.
    pub(crate) fn expect(&self, name: &str) {
        self.state.traffic(|traffic| traffic.expect(name, self.link));
    }

    /// The body of `message` follows `head`. Returns false after [`close`](Self::close).
    pub(crate) fn push(&self, head: Vec<u8>, message: Option<&Arc<PendingPublish>>) -> bool {
        self.state.traffic(|traffic| {
            let link = traffic.sending.entry(self.link).or_default();
            if link.is_closed {
                return false;
            }
            link.drop_expired(&mut traffic.output);
            link.unsent.push_back(Unsent { head, message: message.cloned() });
            match link.place.and_then(|it| traffic.sessions.get_mut(&it.channel)) {
                Some(session) => link.send(session, &mut traffic.output),
                None => self.changed.notify_one(),
            }
            true
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.with(|link, _| !link.is_closed)
    }

    pub(crate) fn close(&self) {
        self.with(|link, _| link.is_closed = true);
        self.changed.notify_one();
    }

    /// Waits for a message without a verdict while no link is attached; `false` if none can arrive. Cancellation safe.
    pub(crate) async fn has_messages(&self) -> bool {
        self.wait(|link| {
            (link.is_closed || !link.unsent.is_empty()).then_some(!link.unsent.is_empty())
        })
        .await
    }

    /// Waits until it is closed and all messages have verdicts, or the broker is too far behind. Cancellation safe.
    pub(crate) async fn finished(&self) {
        self.wait(|link| link.should_end().then_some(())).await;
    }

    async fn wait<T>(&self, look: impl Fn(&Sending) -> Option<T>) -> T {
        loop {
            let (found, is_closed) = self.with(|link, output| {
                link.drop_expired(output);
                (look(link), link.is_closed)
            });
            match found {
                Some(found) => return found,
                None if is_closed => {
                    timeout(EXPIRY_CHECK, self.changed.notified()).await.unwrap_or_default();
                }
                None => self.changed.notified().await,
            }
        }
    }

    /// Stops using the link. Returns whether it has sent anything, and the messages without an outcome.
    pub(crate) fn leave_link(&self) -> (bool, Vec<Arc<PendingPublish>>) {
        self.state.traffic(|traffic| traffic.forget(self.link));
        self.with(|link, _| (link.delivery_count > 0, link.reset()))
    }

    /// Call this after [`leave_link`](Self::leave_link).
    pub(crate) fn take_unsent(&self) -> Vec<Arc<PendingPublish>> {
        self.with(|link, _| link.unsent.drain(..).filter_map(|it| it.message).collect())
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.state.traffic(|traffic| {
            traffic.forget(self.link);
            traffic.sending.remove(&self.link)
        });
    }
}

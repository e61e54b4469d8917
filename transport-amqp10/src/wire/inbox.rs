//! What a consumer does with its link.

use std::sync::Arc;

use fe2o3_amqp_types::{definitions::Role, messaging::DeliveryState};
use tokio_util::sync::CancellationToken;

use super::{
    WireState,
    disposition::DeliveryRange,
    receiving::{Receiving, Sink},
    session::LinkId,
};

/// Its methods do nothing after the link has ended, which the client library reports.
#[derive(Debug)]
pub(crate) struct Inbox {
    state: Arc<WireState>,
    link: LinkId,
}

impl Inbox {
    /// Call this before attaching the link.
    pub(crate) fn new(state: &Arc<WireState>, name: &str) -> Self {
        let link = state.traffic(|traffic| {
            let link = traffic.new_link();
            traffic.receiving.insert(link, Receiving::default());
            traffic.expect(name, link);
            link
        });
        Self { state: state.clone(), link }
    }

    /// Call this before the first credit.
    pub(crate) fn open(&self, sink: Arc<dyn Sink>) {
        self.state.traffic(|traffic| traffic.receiving.get_mut(&self.link)?.sink.replace(sink));
    }

    /// Grants credit until the link has received `limit` messages in all. `echo` is cancelled when the broker confirms it.
    pub(crate) fn allow(&self, limit: u64, echo: Option<CancellationToken>) {
        self.state.traffic(|traffic| {
            let link = traffic.receiving.get_mut(&self.link)?;
            link.limit = limit;
            link.grant(echo, traffic.sessions.get_mut(&link.place?.channel)?, &mut traffic.output);
            Some(())
        });
    }

    /// Consecutive deliveries share a frame.
    pub(crate) fn settle(&self, deliveries: &[u32], state: &DeliveryState) {
        self.state.traffic(|traffic| {
            let channel = traffic.receiving.get(&self.link)?.place?.channel;
            for run in deliveries.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
                let range = DeliveryRange { first: *run.first()?, last: *run.last()? };
                traffic.output.frame(channel, &range.settled(Role::Receiver, Some(state.clone())));
            }
            Some(())
        });
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.state.traffic(|traffic| {
            traffic.forget(self.link);
            traffic.receiving.remove(&self.link)
        });
    }
}

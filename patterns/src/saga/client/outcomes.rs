use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use postrider_core::{sync::lock, watch};

use crate::saga::format::SagaInfo;

/// Passes the outcomes of sagas to the callers that wait for them in this process.
#[derive(Debug, Default)]
pub(crate) struct Outcomes(Mutex<BTreeMap<String, watch::Sender<Option<SagaInfo>>>>);

/// Receives the outcome of a saga.
pub(crate) struct OutcomeReceiver {
    outcomes: Arc<Outcomes>,
    saga_id: String,
    receiver: watch::Receiver<Option<SagaInfo>>,
}

impl Outcomes {
    pub(crate) fn subscribe(self: &Arc<Self>, saga_id: &str) -> OutcomeReceiver {
        let receiver = lock(&self.0).entry(saga_id.to_owned()).or_default().subscribe();
        OutcomeReceiver { outcomes: Arc::clone(self), saga_id: saga_id.to_owned(), receiver }
    }

    pub(crate) fn publish(&self, info: &SagaInfo) {
        if let Some(sender) = lock(&self.0).get(&info.id) {
            sender.send_replace(Some(info.clone()));
        }
    }
}

impl OutcomeReceiver {
    /// Waits for the next outcome. Cancellation safe.
    pub(super) async fn recv(&mut self) -> Option<SagaInfo> {
        self.receiver.changed().await.ok()?;
        self.receiver.borrow_and_update().clone()
    }
}

impl Drop for OutcomeReceiver {
    fn drop(&mut self) {
        let mut senders = lock(&self.outcomes.0);
        // This receiver still counts.
        if senders.get(&self.saga_id).is_some_and(|sender| sender.receiver_count() <= 1) {
            senders.remove(&self.saga_id);
        }
    }
}

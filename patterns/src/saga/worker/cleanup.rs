//! Deletes finished sagas after their retention, and the items beside them.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{instance::Instance, step_commits};
use crate::{
    saga::{
        client::SagaClient,
        format::{FINISHED, SentSignal, failing},
    },
    store::{
        Duty,
        kinds::{
            CHANGE, EXPIRED_EVENT, FAILED_ATTEMPTS, FAILING_SAGA, IDEMPOTENCY_KEY, SAGA_RECEIPT,
            SENT_SIGNAL, STEP_RESULT,
        },
    },
};

const INTERVAL: Duration = Duration::from_secs(60);

const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

impl Instance {
    /// Runs until the instance stops.
    pub(super) async fn clean_up(self: &Arc<Self>) {
        let duty = |kind| Duty::new(&self.store, kind).resting(INTERVAL);
        let [sagas, receipts, changes] = [FINISHED, SAGA_RECEIPT, CHANGE].map(duty);
        let [marks, attempts, results] = [FAILING_SAGA, FAILED_ATTEMPTS, STEP_RESULT].map(duty);
        // The marks of what steps have saved are among the idempotency keys, which a program without servers would never delete.
        let [signals, events, keys] = [SENT_SIGNAL, EXPIRED_EVENT, IDEMPOTENCY_KEY].map(duty);
        // A child stays while its parent waits, which must not cost a write each minute.
        let next_check = self.options.retention.clamp(INTERVAL, MAX_CHECK_INTERVAL);
        let client = SagaClient::new(&self.store);
        sleep(INTERVAL).await;
        tokio::join!(
            sagas.run(&self.stop, || sagas.sweep_with(next_check, |it| client.expiry(it))),
            signals.run(&self.stop, || SentSignal::sweep(&signals)),
            events.run(&self.stop, || events.sweep(INTERVAL)),
            keys.run(&self.stop, || keys.sweep(INTERVAL)),
            receipts.run(&self.stop, || receipts.sweep(INTERVAL)),
            changes.run(&self.stop, || changes.sweep(INTERVAL)),
            results.run(&self.stop, || step_commits::sweep(&results)),
            marks.run(&self.stop, || failing::sweep_marks(&marks)),
            attempts.run(&self.stop, || failing::sweep_attempts(&attempts, self.options.retention)),
        );
    }
}

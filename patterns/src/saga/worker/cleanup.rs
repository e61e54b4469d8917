//! Deletes finished sagas after their retention, and the items beside them.

use std::time::Duration;

use tokio::time::sleep;

use super::{instance::Instance, step_commits};
use crate::{
    saga::{
        client::SagaClient,
        format::{FINISHED, failing, trace},
    },
    store::{
        Duty,
        kinds::{CHANGE, FAILED_ATTEMPTS, FAILING_SAGA, SAGA_RECEIPT, SAGA_TRACE, STEP_RESULT},
    },
};

const INTERVAL: Duration = Duration::from_secs(60);

impl Instance {
    /// Runs until the instance stops.
    pub(super) async fn clean_up(&self) {
        let [sagas, receipts, traces, marks, attempts, changes, results] = [
            FINISHED,
            SAGA_RECEIPT,
            SAGA_TRACE,
            FAILING_SAGA,
            FAILED_ATTEMPTS,
            CHANGE,
            STEP_RESULT,
        ]
        .map(|kind| Duty::new(&self.store, kind).resting(INTERVAL));
        let client = SagaClient::new(&self.store);
        sleep(INTERVAL).await;
        tokio::join!(
            sagas.run(&self.stop, || sagas.sweep_with(INTERVAL, |it| client.deletion(it))),
            receipts.run(&self.stop, || receipts.sweep(INTERVAL)),
            changes.run(&self.stop, || changes.sweep(INTERVAL)),
            results.run(&self.stop, || step_commits::sweep(&results)),
            traces.run(&self.stop, || trace::sweep(&traces)),
            marks.run(&self.stop, || failing::sweep_marks(&marks)),
            attempts.run(&self.stop, || failing::sweep_attempts(&attempts, self.options.retention)),
        );
    }
}

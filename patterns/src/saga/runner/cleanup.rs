//! Deletes finished sagas after their retention, and the items beside them.

use std::time::Duration;

use postrider_core::Result;
use tokio::time::sleep;

use super::{
    failures,
    info::{SagaInfo, SagaStatus},
    instance::Instance,
    storage::{FINISHED, UNFINISHED, journal_name},
    trace,
};
use crate::store::{
    Changes, Duty, Item,
    kinds::{FAILED_ATTEMPTS, FAILING_SAGA, SAGA_RECEIPT, SAGA_TRACE},
};

const INTERVAL: Duration = Duration::from_secs(60);

impl Instance {
    /// Runs until the instance stops.
    pub(super) async fn clean_up(&self) {
        let [sagas, receipts, traces, marks, attempts] =
            [FINISHED, SAGA_RECEIPT, SAGA_TRACE, FAILING_SAGA, FAILED_ATTEMPTS]
                .map(|kind| Duty::new(&self.store, kind).resting(INTERVAL));
        sleep(INTERVAL).await;
        tokio::join!(
            sagas.run(&self.stop, || sagas.sweep_with(INTERVAL, |it| self.with_journal(it))),
            receipts.run(&self.stop, || receipts.sweep(INTERVAL)),
            traces.run(&self.stop, || trace::sweep(&traces)),
            marks.run(&self.stop, || failures::sweep_marks(&marks)),
            attempts
                .run(&self.stop, || failures::sweep_attempts(&attempts, self.options.retention)),
        );
    }

    async fn with_journal(&self, saga: Item) -> Result<Option<Changes>> {
        let changes = Changes::new().delete_journal(journal_name(&saga.key));
        let Ok(info) = SagaInfo::from_item(&saga) else { return Ok(Some(changes)) };
        if self.may_be_undone(&info).await? {
            return Ok(None);
        }
        Ok(Some(if info.has_run_journal {
            changes.delete_journal(info.journal())
        } else {
            changes
        }))
    }

    /// Whether the parent of a finished saga can still undo it. That parent may have finished, and be undone by its own.
    async fn may_be_undone(&self, child: &SagaInfo) -> Result<bool> {
        let Some(address) = child.parent.as_ref().filter(|_| !child.is_detached) else {
            return Ok(false);
        };
        // In this order, a parent is found that ends or is reopened between the queries.
        for kind in [UNFINISHED, FINISHED, UNFINISHED] {
            let Some(item) = self.store.item(kind, &address.saga).await? else { continue };
            let Ok(parent) = SagaInfo::from_item(&item) else { return Ok(true) };
            let is_child = parent.parent.is_some() && !parent.is_detached;
            let is_open =
                kind == UNFINISHED || (parent.status == SagaStatus::Completed && is_child);
            return Ok(is_open && parent.run_id() == address.run_id);
        }
        Ok(false)
    }
}

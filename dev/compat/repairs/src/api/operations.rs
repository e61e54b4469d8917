//! Selections and their repairs, the record of changes, and restores.

use std::sync::Arc;

use postrider::{
    Error, Store, Tasks, Transport,
    core::Env,
    operations::{
        ChangeLog, ChangeRecord, Disagreement, DisagreementKind, Reconciliation, RepairOptions,
        RepairReport, SagaRepair, SagaSelection, Skipped, TaskRepair, TaskSelection,
    },
    reexports::tokio_util::sync::CancellationToken,
    saga::{SagaClient, SagaQuery},
    store::{Restore, Restored},
    work_queue::TaskQuery,
};
use serde_json::Value;

use super::{Time, yields};

fn select(client: &SagaClient, sagas: SagaQuery, tasks: &Tasks, time: Time) {
    let query = sagas.with_step("ship").with_error_code("BUG").with_since(time).with_before(time);
    yields::<Result<SagaSelection, Error>>(client.select(&query.with_newest_first()));
    let query = TaskQuery::default().with_type("ship").with_error_code("BUG").with_since(time);
    let query = query.with_before(time).with_newest_first();
    yields::<Result<TaskSelection, Error>>(tasks.select(&query));
}

fn repair(sagas: SagaSelection, tasks: TaskSelection, options: &RepairOptions, time: Time) {
    let (sagas, tasks) = (sagas.without_children().first(7_usize), tasks.first(7_usize));
    let _: [Vec<&str>; 2] = [sagas.ids().collect(), tasks.ids().collect()];
    let _: [usize; 2] = [sagas.ids().len(), tasks.ids().len()];
    for repair in [SagaRepair::Answer(Value::Null), SagaRepair::Cancel(String::new())] {
        yields::<Result<RepairReport, Error>>(sagas.repair(&repair, options));
    }
    for repair in [TaskRepair::Reschedule(time), TaskRepair::Replace(Value::Null)] {
        yields::<Result<RepairReport, Error>>(tasks.repair(&repair, options));
    }
}

fn options(stop: CancellationToken, record: ChangeRecord) -> RepairOptions {
    let options = RepairOptions::default().with_rate(7_u32).with_stop(stop).with_record(record);
    options.with_progress(|_: u64, _: u64| {})
}

fn report(report: RepairReport, skipped: Skipped) {
    let _: (u64, u64, Vec<Skipped>, Option<Error>) =
        (report.done, report.left, report.skipped, report.failure);
    let _: [String; 2] = [skipped.id, skipped.reason];
}

fn changes(log: &ChangeLog, env: &Env, time: Time) {
    yields::<Result<(), Error>>(log.record(&ChangeRecord::new(env, "ann", String::new())));
    yields::<Result<Vec<ChangeRecord>, Error>>(log.latest(Some("7"), Some(time), 7_usize));
}

fn restore(transport: &Arc<dyn Transport>, store: &Arc<dyn Store>, last: Restore) -> [Time; 2] {
    yields::<Result<Restore, Error>>(Restore::declare(&**store, Restored::Store));
    yields::<Result<Option<Restore>, Error>>(Restore::latest(&**store));
    let reconciliation = Reconciliation::new(transport, store);
    yields::<Result<Vec<Disagreement>, Error>>(reconciliation.check());
    yields::<Result<Vec<Disagreement>, Error>>(reconciliation.repair());
    yields::<Result<(), Error>>(Reconciliation::dismiss_lost_tasks(&**store));
    [last.declared_at, last.holds_until()]
}

fn disagreement(it: Disagreement) -> (DisagreementKind, String, u64, bool, &'static str) {
    (it.kind, it.subject, it.tasks, it.is_repairable, it.advice)
}

//! What `tasks replace` prints before it overwrites a payload, of which no copy stays.
//!
//! It goes to the standard error, because scripts read the output, and the record of the change must not quote a payload.

use postrider::{
    StoredStatus, TaskInfo, Tasks,
    codec::ReadableBody,
    error::codes,
    message::MessageId,
    operations::{Proposal, RepairOptions, TaskSelection},
    reexports::tokio_util::sync::CancellationToken,
    work_queue::PayloadEdit,
};
use serde::Serialize;

use super::Detailed;
use crate::{
    Result,
    operate::{
        consent::Consent,
        output::{self, printable},
    },
};

/// A task with its new payload, and what that has replaced.
#[derive(Serialize)]
pub(super) struct Replaced {
    #[serde(flatten)]
    task: Detailed,
    old_payload: Option<ReadableBody>,
    old_payload_format: Option<&'static str>,
    /// `None` if the payloads cannot be compared.
    dropped_fields: Option<Vec<String>>,
}

impl Replaced {
    pub(super) fn new(old: &TaskInfo, new: &TaskInfo, edit: &PayloadEdit) -> Self {
        let old_payload = old.payload();
        Self {
            task: Detailed::of(new),
            old_payload_format: old_payload.as_ref().map(ReadableBody::format),
            old_payload,
            dropped_fields: old.dropped_by(edit),
        }
    }
}

/// Prints the old payload of one task, warns of dropped fields, and asks. Returns the revision that was shown.
pub(super) fn confirm(task: &TaskInfo, edit: &PayloadEdit, consent: Consent) -> Result<u64> {
    if !may_change(task) {
        return Err(format!("too late: the task is {}", task.status).into());
    }
    task.edited_payload(edit)?;
    print_old_payload(task);
    let warning = match task.dropped_by(edit).as_deref() {
        Some([]) => None,
        Some(dropped) => Some(format!(
            "the new payload drops {}. To keep other fields, use --merge",
            dropped.join(", ")
        )),
        None => Some(
            "cannot compare with the old payload, because the store does not have all of it as JSON".to_owned(),
        ),
    };
    let question = format!(
        "replace the payload of the task '{}'. No copy of the old one stays, nor any checkpoint",
        task.id
    );
    consent
        .confirm(&question, Proposal::listing([&task.id]).with_warnings(warning).of(task.revision))
}

/// Prints the old payloads of a selection, until the operator interrupts it.
pub(super) async fn print_old_payloads(
    tasks: &Tasks,
    selection: &TaskSelection,
    options: &RepairOptions,
) -> postrider::Result<()> {
    for id in selection.ids() {
        if options.stop.as_ref().is_some_and(CancellationToken::is_cancelled) {
            break;
        }
        if let Some(task) = tasks.get(&MessageId::from(id.to_owned())).await?.filter(may_change) {
            print_old_payload(&task);
        }
    }
    Ok(())
}

fn may_change(task: &TaskInfo) -> bool {
    matches!(task.status, StoredStatus::Queued | StoredStatus::Retrying)
        || task.error.as_ref().is_some_and(|error| error.code() == codes::MESSAGE_LOST)
}

fn print_old_payload(task: &TaskInfo) {
    if let Some(text) = task.payload().and_then(|payload| output::json_cell(&payload).ok()) {
        eprintln!("the old payload of {}: {text}", printable(task.id.as_str()));
    }
}

//! What `tasks replace` prints before it overwrites a payload, of which no copy stays.
//!
//! It goes to the standard error, because scripts read the output, and the record of the change must not quote a payload.

use std::io::{self, IsTerminal};

use postrider::{
    StoredStatus, TaskInfo, Tasks,
    codec::ReadableBody,
    error::codes,
    message::MessageId,
    operations::{RepairOptions, TaskSelection},
    reexports::tokio_util::sync::CancellationToken,
};
use serde::Serialize;
use serde_json::Value;

use super::Detailed;
use crate::{
    Result,
    operate::{
        bulk::confirm,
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
    pub(super) fn new(old: &TaskInfo, new: &TaskInfo, payload: &Value) -> Self {
        let old_payload = old.payload();
        Self {
            task: Detailed::of(new),
            old_payload_format: old_payload.as_ref().map(ReadableBody::format),
            old_payload,
            dropped_fields: old.dropped_fields(payload),
        }
    }
}

/// Prints the old payload of one task, and warns of dropped fields. Only a terminal is asked, as for a dead letter.
pub(super) fn review(task: &TaskInfo, payload: &Value, is_confirmed: bool) -> Result<()> {
    if !may_change(task) {
        return Ok(());
    }
    print_old_payload(task);
    let Some(dropped) = task.dropped_fields(payload) else {
        eprintln!(
            "warning: cannot compare with the old payload, because the store does not have all of it as JSON"
        );
        return Ok(());
    };
    if dropped.is_empty() {
        return Ok(());
    }
    eprintln!("warning: the new payload drops {}", printable(&dropped.join(", ")));
    let is_terminal =
        io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
    confirm(is_confirmed || !is_terminal, "the handler may fail without these fields")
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

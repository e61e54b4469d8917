//! What a repair of sagas means for their children and tasks.

use postrider_patterns::{
    operations::{Attached, SagaRepair, explain},
    saga::SagaClient,
};

use crate::{
    change::{Change, Question},
    format::{count, plural},
    page::Failure,
    selections::CHILDREN,
};

/// `1 child`, `2 children`
fn children(number: u64) -> String {
    format!("{} {}", count(number), if number == 1 { "child" } else { "children" })
}

/// Returns a sentence about what a pause leaves running, if there is anything. A failed count must not prevent a pause.
pub(super) fn left_running(attached: &postrider_core::Result<Attached>) -> Option<String> {
    let what = match attached {
        Ok(Attached { tasks: 0, .. }) => return None,
        Ok(attached) => plural(attached.tasks, "task"),
        Err(error) => format!("tasks, which cannot be counted: {}", explain(error)),
    };
    Some(format!("The pause does not stop {what}."))
}

pub(super) fn warn_of_tasks(question: &mut Question, attached: &postrider_core::Result<Attached>) {
    let warning = left_running(attached);
    question
        .warnings
        .extend(warning.map(|it| format!("{it} To stop the tasks, pause their workers.")));
}

pub(super) fn offer_cancellation(question: &mut Question) {
    question.option = Some((CHILDREN, "Also cancel paused and detached children".to_owned()));
}

/// Repeats the cancellation of one saga for its children, if the form asks for that. Returns a sentence about them.
pub(super) async fn include(
    client: &SagaClient,
    change: &Change,
    id: &str,
    repair: &SagaRepair,
) -> Result<Option<String>, Failure> {
    if change.field(CHILDREN) != "yes" {
        return Ok(None);
    }
    let changed = client.repair_children(id, repair).await.map_err(|error| {
        let cause = explain(&error);
        Failure::unavailable(format!("Saga {id} was changed, but not all its children: {cause}"))
    })?;
    Ok(Some(format!("Also cancelled {}.", children(changed))))
}

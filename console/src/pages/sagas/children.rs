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

/// `is_paused` is that of a single saga, and `None` for a selection.
pub(super) fn offer_cancellation(
    question: &mut Question,
    attached: &postrider_core::Result<Attached>,
    is_paused: Option<bool>,
) {
    question.option = Some((CHILDREN, "Also cancel paused and detached children".to_owned()));
    let unfinished = attached.iter().map(|it| it.children + it.paused_children);
    question.facts.extend(unfinished.filter(|it| *it > 0).map(|it| ("Unfinished", children(it))));
    let paused = match attached {
        Ok(Attached { paused_children: 0, .. }) => return,
        Ok(attached) => count(attached.paused_children),
        Err(error) => format!("unknown ({})", explain(error)),
    };
    let effect = match is_paused {
        Some(true) => "The cancellation ends their pause too, so that they can be undone.",
        Some(false) => "They hold up the undo until you resume them, unless you cancel them too.",
        None => {
            "If their parent is paused, the cancellation ends their pause too. Otherwise they hold up its undo, unless you cancel them too."
        }
    };
    question.warnings.push(format!("Paused children: {paused}. {effect}"));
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

//! Reads the turns of sagas from commits.

use postrider_core::Escaped;
use postrider_patterns::{
    Changes,
    saga::{Action, Cause, JournalEntry},
    store::ItemChange,
};
use serde::Deserialize;

/// An entry of a journal.
pub(super) struct Turn<'a> {
    pub(super) journal: &'a str,
    /// The state of the saga, if the commit changes it.
    state: Option<&'a ItemChange>,
    /// The ID of the saga, if the commit only depends on its state.
    unchanged: Option<&'a str>,
    entry: JournalEntry,
}

impl<'a> Turn<'a> {
    pub(super) fn all_in(changes: &'a Changes) -> impl Iterator<Item = Self> {
        let first = changes.appends.first().map(|it| &it.journal);
        // A parent can continue in the commit of its child. The journals that begin after the first are those of new children.
        let own =
            changes.appends.iter().filter(move |it| Some(&it.journal) == first || it.number > 1);
        own.filter_map(|it| {
            Some(Self {
                journal: &it.journal,
                state: changes.items.iter().find(|item| is_state(item, &it.journal)),
                unchanged: changes
                    .expected_items
                    .iter()
                    .find(|it| it.kind == "saga")
                    .map(|it| &*it.key),
                entry: serde_json::from_slice(&it.data).ok()?,
            })
        })
    }

    pub(super) fn saga_id(&self) -> Option<&'a str> {
        self.journal.strip_prefix("saga/").or_else(|| Some(&self.state?.key)).or(self.unchanged)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.is_some_and(|it| it.kind == "finished_saga")
    }

    /// Returns the name of the local step that follows it.
    pub(super) fn local_step(&self) -> Option<String> {
        let has_undo =
            matches!(self.entry.cause, Cause::Undone(_)) || matches!(self.entry.end, Some(Err(_)));
        let name = self.entry.steps.iter().find_map(|step| match &step.action {
            Action::Run(name) => Some(name.clone()),
            _ => None,
        });
        name.or_else(|| has_undo.then(|| "undo".to_owned()))
    }

    /// Empty if the commit does not show it.
    pub(super) fn function(&self) -> &str {
        self.state.and_then(|it| it.lane.as_ref()).map_or("", |it| &it.name)
    }

    /// Names the result that it records. The rounds of a loop have the same name.
    pub(super) fn moment(&self, function: &str) -> Option<String> {
        let saga = format!("a saga '{function}'");
        let next = self.entry.steps.first().map(|step| match &step.action {
            Action::Call(call) => &call.method,
            Action::Run(name) | Action::Signal(name) | Action::Event { name, .. } => name,
            other => other.payload().map_or("sleep", |it| &it.name),
        });
        match (&self.entry.cause, next) {
            (Cause::Undone(step), _) => Some(format!("the undo of step {step} of {saga}")),
            (Cause::Replied(..), Some(next)) => Some(format!("the step before '{next}' of {saga}")),
            (Cause::Replied(step, _), None) => Some(format!("step {step} of {saga}")),
            _ => None,
        }
    }

    pub(super) fn describe(&self) -> String {
        let mut parts = vec![match &self.entry.cause {
            Cause::Started(_) => "starts".to_owned(),
            Cause::Replied(step, Ok(_)) => format!("records the result of step {step}"),
            Cause::Replied(step, Err(error)) => {
                format!("records that step {step} has failed: {error}")
            }
            Cause::Undone(step) => format!("records the undo of step {step}"),
            Cause::Stopped(step, _) => format!("records that step {step} has stopped"),
            _ => "is cancelled".to_owned(),
        }];
        parts.extend(self.entry.steps.iter().map(|it| format!("begins {}", it.action)));
        parts.extend(
            self.entry
                .end
                .iter()
                .map(|end| if end.is_ok() { "returns" } else { "fails" }.to_owned()),
        );
        Escaped(&parts.join(", ")).to_string()
    }
}

/// Whether a change stores the state of the saga that has this journal.
fn is_state(item: &ItemChange, journal: &str) -> bool {
    #[derive(Deserialize)]
    struct State {
        run_id: String,
    }

    let is_saga = matches!(&*item.kind, "saga" | "finished_saga");
    let Some(data) = item.data.as_ref().filter(|_| is_saga) else { return false };
    match journal.strip_prefix("saga/") {
        Some(id) => item.key == id,
        None => serde_json::from_slice(data).is_ok_and(|it: State| journal.ends_with(&it.run_id)),
    }
}

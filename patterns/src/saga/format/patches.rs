//! The answers of [`Saga::patched`](crate::saga::Saga::patched), and their marks in the journal.

use std::collections::{BTreeMap, BTreeSet};

/// Precedes the name in the second mark of a retired patch.
const RETIRED: &str = "postrider.retired/";

/// Marks an entry with a result that does not show what its task or child has done, or may still do. It has the form of a retired
/// patch.
pub(crate) const UNSETTLED: &str = "postrider.retired/#unsettled";

/// Marks the entry of an undo that an operator has skipped, in the same form.
pub(crate) const SKIPPED: &str = "postrider.retired/#skipped";

#[derive(Default)]
pub(crate) struct Patches {
    /// The marks of the replayed turns.
    recorded: BTreeSet<String>,
    /// The names that the function has asked for.
    answers: BTreeMap<String, bool>,
}

impl Patches {
    pub(crate) fn add_recorded(&mut self, marks: &BTreeSet<String>) {
        self.recorded.extend(marks.iter().cloned());
    }

    /// Returns whether the saga uses the changed code. The first answer for a name is final.
    ///
    /// `marks` are those of a new turn, and `None` in a replay.
    pub(crate) fn ask(&mut self, name: &str, marks: Option<&mut BTreeSet<String>>) -> bool {
        if let Some(answer) = self.answers.get(name) {
            return *answer;
        }
        let is_recorded = self.recorded.contains(name);
        // A turn that was recorded without the patch ran the old code.
        let answer = is_recorded || marks.is_some();
        if let Some(marks) = marks.filter(|_| !is_recorded) {
            marks.insert(name.to_owned());
        }
        self.answers.insert(name.to_owned(), answer);
        answer
    }

    /// As [`ask`](Self::ask), and marks in a new turn that functions need not know the patch.
    pub(crate) fn retire(&mut self, name: &str, mut marks: Option<&mut BTreeSet<String>>) {
        let is_first = !self.answers.contains_key(name);
        self.ask(name, marks.as_deref_mut());
        if let Some(marks) = marks.filter(|_| is_first) {
            marks.insert(format!("{RETIRED}{name}"));
        }
    }

    /// Returns a recorded patch that the function has not asked for, so that it may lack the changed code.
    pub(crate) fn unknown(&self) -> Option<&str> {
        required(&self.recorded).find(|name| !self.answers.contains_key(*name))
    }
}

/// Returns the patches among these marks that a function must know to continue the saga.
pub(crate) fn required(marks: &BTreeSet<String>) -> impl Iterator<Item = &str> {
    let is_required =
        |name: &&str| !name.starts_with(RETIRED) && !marks.contains(&format!("{RETIRED}{name}"));
    marks.iter().map(String::as_str).filter(is_required)
}

//! Applies the [rule for destructive actions](Proposal) to forms. The console keeps the target of each open question, and the
//! confirmation only names that question.

use std::{any::Any, collections::VecDeque, sync::Mutex};

use postrider_core::sync::lock;
use postrider_patterns::operations::Proposal;

use crate::{
    app::App,
    change::{Change, Question},
    format::sentence,
    page::Failure,
};

/// Older questions must be asked again.
const MAX_QUESTIONS: usize = 64;
/// Bounds the memory of all questions but the latest.
const MAX_MEMBERS: u64 = 2_000_000;
const FIELD: &str = "selection";

/// The latest first.
#[derive(Default)]
pub(crate) struct Questions(Mutex<VecDeque<Open>>);

struct Open {
    id: String,
    /// The path and the query of its form.
    action: String,
    members: u64,
    proposal: Box<dyn Any + Send>,
}

impl Questions {
    fn add(&self, open: Open) {
        let (mut questions, mut members) = (lock(&self.0), 0);
        questions.truncate(MAX_QUESTIONS - 1);
        questions.retain(|it| {
            members += it.members;
            members <= MAX_MEMBERS
        });
        questions.push_front(open);
    }

    fn take<T: 'static>(&self, change: &Change) -> Option<Proposal<T>> {
        let mut questions = lock(&self.0);
        let is_meant = |it: &Open| it.id == change.field(FIELD) && it.action == change.action;
        let index = questions.iter().position(is_meant)?;
        Some(*questions.remove(index)?.proposal.downcast().ok()?)
    }
}

/// Returns the target that the operator has seen and confirmed. Until then, it fails with the page of the question.
///
/// `propose` runs only for the question.
pub(crate) async fn agreed<T: Send + 'static>(
    app: &App,
    change: &Change,
    propose: impl Future<Output = Result<(Question, Proposal<T>), Failure>>,
) -> Result<T, Failure> {
    if change.is_confirmed() {
        let gone = "Nothing was changed, because this question was answered already or is too old. Ask again.";
        let proposal = app.questions().take::<T>(change);
        return proposal.map(Proposal::confirmed).ok_or_else(|| Failure::too_late(gone));
    }
    let (mut question, proposal) = propose.await?;
    question.warnings.extend(proposal.warnings.iter().map(String::as_str).map(sentence));
    if proposal.count == 0 {
        let why = question.warnings.join(" ");
        return Err(Failure::not_found(format!(
            "Nothing was changed, because nothing matches. {why}"
        )));
    }
    question.members.clone_from(&proposal.examples);
    question.unlisted_members = proposal.count - proposal.examples.len() as u64;
    let (id, action) = (app.env().new_id().to_string(), change.action.clone());
    let others = change.fields.iter().filter(|(name, _)| name != FIELD).cloned();
    let fields = others.chain([(FIELD.to_owned(), id.clone())]).collect();
    app.questions().add(Open { id, action, members: proposal.count, proposal: Box::new(proposal) });
    Err(Change { fields, ..change.clone() }.ask(&question))
}

/// As [`agreed`], for one thing whose name can come to stand for another. `state` is what must stay the same until the confirmation.
pub(crate) async fn agreed_while<S: PartialEq + Send + 'static>(
    app: &App,
    change: &Change,
    name: &str,
    describe: impl Future<Output = Result<(Question, S), Failure>>,
) -> Result<(), Failure> {
    let mut describe = Box::pin(describe);
    let propose = async {
        let (question, state) = describe.as_mut().await?;
        Ok((question, Proposal::listing([name]).of(state)))
    };
    let shown = agreed(app, change, propose).await?;
    if describe.await?.1 != shown {
        let why = format!(
            "Nothing was changed, because “{name}” is no longer what the question has shown. Ask again."
        );
        return Err(Failure::too_late(why));
    }
    Ok(())
}

//! What an operator sees before a repair of sagas.

use std::collections::BTreeMap;

use postrider::{
    operations::{Attached, Proposal, SagaRepair, SagaSelection},
    saga::{Progress, SagaClient, StepId},
};

use super::unknown;
use crate::{
    Result,
    operate::{
        consent::Consent,
        output::{name, short},
    },
};

/// Asks before a repair of one saga that cancels, drops or deletes something.
pub(super) async fn confirm_one(
    sagas: &SagaClient,
    id: &str,
    step: StepId,
    repair: &SagaRepair,
    with_children: bool,
    consent: Consent,
) -> Result<()> {
    let (verb, effect) = match repair {
        SagaRepair::Cancel(_) => ("cancel", "Its steps are undone"),
        SagaRepair::Delete => ("delete", "It is deleted for good, and its ID can run again"),
        SagaRepair::Skip => ("skip the undo of", "The effect of the step remains"),
        SagaRepair::Answer(_) => ("answer", "Its call, task or child is cancelled"),
        _ => return Ok(()),
    };
    let propose = async || {
        if let Some(reason) = sagas.refusal(id, repair).await? {
            return Err(format!("cannot {verb} '{id}': {reason}").into());
        }
        let info = sagas.status(id).await?.ok_or_else(|| unknown(id))?;
        let mut subject = format!("the saga '{id}' ({}, {})", info.name, name(info.status));
        if matches!(repair, SagaRepair::Skip | SagaRepair::Answer(_)) {
            let steps = sagas.history(id).await?.iter().collect::<Progress>().steps;
            let found = steps.get(step).ok_or_else(|| format!("the saga has no step {step}"))?;
            subject =
                format!("step {step} ({}) of {subject}", short(&found.request.action.to_string()));
        }
        let mut proposal = Proposal::listing([id]);
        if matches!(repair, SagaRepair::Cancel(_)) {
            proposal =
                proposal.with_warnings(of_children(sagas.attached(id).await?, with_children));
        }
        // An ID can be used again, and each run numbers its steps from 0.
        Ok((
            format!("{verb} {subject}. {effect}"),
            proposal.of((info.started_at, info.earlier_runs)),
        ))
    };
    consent.confirm_unchanged(propose).await
}

pub(super) async fn propose<'a>(
    selection: &'a SagaSelection,
    repair: &SagaRepair,
    with_children: bool,
    consent: Consent,
) -> Result<Proposal<&'a SagaSelection>> {
    let mut proposal = Proposal::listing(selection.ids()).of(selection);
    // Without a question, the report tells afterwards what was skipped.
    if consent.is_given() || proposal.count == 0 {
        return Ok(proposal);
    }
    let mut by_reason = BTreeMap::<_, u64>::new();
    for skipped in selection.refusing() {
        *by_reason.entry(&skipped.reason).or_default() += 1;
    }
    let left_out =
        by_reason.into_iter().map(|(why, count)| format!("{count} left out, because {why}"));
    proposal = proposal.with_warnings(left_out);
    if matches!(repair, SagaRepair::Cancel(_)) {
        proposal = proposal.with_warnings(of_children(selection.attached().await?, with_children));
    }
    Ok(proposal)
}

/// Describes what a cancellation does to descendants, apart from undoing those that are awaited.
fn of_children(attached: Attached, with_children: bool) -> Option<String> {
    let Attached { children, paused_children: paused, .. } = attached;
    if with_children {
        let all = children + paused;
        return (all > 0).then(|| {
            format!("children that are cancelled too: {all}, of which {paused} are paused")
        });
    }
    (paused > 0).then(|| {
        format!(
            "paused children: {paused}. Those that are undone with their parent continue for that. Others stay paused, and \
             hold up the undo of a parent that awaits them"
        )
    })
}

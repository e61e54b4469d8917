//! The promise of subscriptions that are ordered by key.

use super::Case;
use crate::{applied::note_if, history::Role, plan::Kind};

pub(super) fn order(case: &Case<'_>) -> Result<(), String> {
    let runs = |number| case.facts.runs_of(number, Role::Ledger);
    for (later, sent) in case.sent(Kind::Event) {
        let same_key = |number: usize| case.plan.items[number].customer == later.customer;
        for (earlier, before) in
            case.sent(Kind::Event).filter(|it| same_key(it.0.number) && it.0.number < later.number)
        {
            let overlaps = runs(earlier.number)
                .any(|a| runs(later.number).any(|b| a.start < b.end && b.start < a.end));
            case.require(!overlaps, "two events of a key have run at once", &[earlier, later])?;
            // Events can repeat, but none starts before those in front of it have been handled once.
            let Some(first) = runs(later.number).next() else { continue };
            let handled =
                runs(earlier.number).find(|run| run.has_worked() && run.index < first.index);
            let is_excused = !before.is_accepted()
                || before.ended > Some(sent.began)
                || case.was_purged(Role::Ledger, before.began);
            let holds = handled.is_some() || is_excused;
            case.require(holds, "an event has overtaken another", &[earlier, later])?;
            let has_waited = handled.zip(sent.ended).is_some_and(|(run, sent)| sent < run.end);
            note_if(has_waited && !is_excused, "order");
        }
    }
    Ok(())
}

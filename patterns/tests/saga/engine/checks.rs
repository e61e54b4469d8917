//! What must be true after the end of a random saga.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{bench::ID, random::Random, services::Services};
use crate::saga::{
    Action, Cause, Execution, JournalEntry, Progress, SagaFunction, StepId, StepStatus,
};

/// The maximum number of prefixes of a journal that are replayed.
const MAX_REPLAYS: usize = 20;

pub(super) fn late_duplicates_do_nothing(services: &mut Services, sent_steps: &[StepId]) {
    let effects = services.effects.len();
    for step in sent_steps {
        let _reply = services.execute(*step, "late".to_owned(), false);
    }
    assert_eq!(effects, services.effects.len(), "a late duplicate had an effect");
}

pub(super) fn effects_match(services: &Services, journal: &[JournalEntry]) {
    let progress: Progress = journal.iter().collect();
    let mut keys = BTreeSet::new();
    let mut actions = BTreeSet::new();
    for effect in &services.effects {
        assert!(keys.insert((effect.step, effect.is_undo)), "a key had two effects");
        assert!(
            effect.is_undo || actions.insert(&effect.action),
            "the same action was done under two keys"
        );
        let request = &progress.steps[effect.step].request;
        let undo = request.undo.as_ref().map(ToString::to_string).unwrap_or_default();
        let recorded = if effect.is_undo { undo } else { request.action.to_string() };
        assert_eq!(recorded, effect.action, "an effect is not in the journal");
    }
    let mut settled = BTreeSet::new();
    for entry in journal {
        let step = match &entry.cause {
            Cause::Undone(step) => step,
            Cause::Replied(step, Err(error)) if error.rules_out_effects() => step,
            _ => continue,
        };
        assert!(settled.insert(step), "a rejected or undone step was undone");
    }
    let dropped: BTreeSet<_> = journal.iter().flat_map(|entry| &entry.dropped).collect();
    let is_compensated = matches!(progress.end, Some(Err(_)));
    for (id, step) in progress.steps.iter().enumerate() {
        if matches!(step.request.action, Action::Sleep(_) | Action::Signal(_)) {
            continue;
        }
        let has_effect = services.has_effect(id);
        let is_completed = step.status == StepStatus::Completed;
        assert!(has_effect || !is_completed, "step {id} is completed, but was not done");
        if step.request.undo.is_some() || matches!(step.request.action, Action::Child(_)) {
            let stays = is_completed && !is_compensated && !dropped.contains(&id);
            assert_eq!(has_effect, stays, "step {id} was not undone: {journal:#?}");
        }
    }
}

pub(super) fn signals_arrive_in_order(journal: &[JournalEntry]) {
    let progress: Progress = journal.iter().collect();
    let mut counts = BTreeMap::<_, u64>::new();
    for entry in journal {
        if let Cause::Replied(step, outcome) = &entry.cause
            && let Action::Signal(name) = &progress.steps[*step].request.action
        {
            let count = counts.entry(name).or_default();
            *count += 1;
            assert_eq!(*outcome, Ok(json!(count)), "signal '{name}' arrived out of order");
        }
    }
}

/// The saga could have crashed after any entry.
pub(super) fn prefixes_replay(function: &SagaFunction, journal: &[JournalEntry], random: &Random) {
    let count = journal.len();
    for number in 0..count.min(MAX_REPLAYS) {
        let length = if count <= MAX_REPLAYS { number } else { random.below(count) } + 1;
        if let Err(reason) = Execution::replay(function, ID, &journal[..length]) {
            panic!("stuck after a crash at entry {length}: {reason}");
        }
    }
}

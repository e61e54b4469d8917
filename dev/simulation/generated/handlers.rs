//! The effects and their undos.

use postrider::prelude::*;
use tokio::time::sleep;

use super::{
    ledger::{Attempt, World},
    messages::Job,
    program::Flaw,
};

pub(super) const UNDO_REFUSED: &str = "UNDO_REFUSED";

/// Acts as another system does: no transaction takes the effect back.
pub(super) async fn perform(world: &World, Job { key, work }: &Job) -> Result<(), HandlerError> {
    let attempt = {
        let mut ledger = world.ledger();
        let effect = ledger.effect(key);
        effect.work = Some(*work);
        effect.attempts.push(Attempt { start: world.now(), done: None });
        effect.attempts.len() - 1
    };
    let flaw = || {
        let ledger = world.ledger();
        work.flaw.filter(|_| !ledger.is_all_repaired && !ledger.repaired.contains(key))
    };
    sleep(Duration::from_millis(work.millis)).await;
    while flaw() == Some(Flaw::Hangs) {
        sleep(Duration::from_secs(1)).await;
    }
    if flaw() == Some(Flaw::Rejects) {
        return Err(HandlerError::rejected("PLANNED", "nothing was done"));
    }
    world.ledger().effect(key).attempts[attempt].done = Some(world.now());
    match flaw() {
        Some(Flaw::Breaks) => Err(HandlerError::invalid("a part was done")),
        Some(Flaw::Stumbles) if attempt == 0 => Err(HandlerError::transient("try again")),
        _ => Ok(()),
    }
}

/// Undoes the step with this key. The undo of a child takes back all that the child has done.
pub(super) fn undo(world: &World, step: &str) -> Result<(), HandlerError> {
    let mut ledger = world.ledger();
    if world.plan.refuses_undos && !ledger.are_undos_repaired {
        return Err(HandlerError::rejected(UNDO_REFUSED, "nothing was undone"));
    }
    let below = || ledger.effects_below(step).map(|(key, _)| key.clone()).collect();
    let keys: Vec<_> = ledger.children.get(step).cloned().unwrap_or_else(below);
    for key in keys.iter().map(String::as_str).chain([step]) {
        ledger.effect(key).undos.entry(step.to_owned()).or_insert_with(|| world.now());
    }
    Ok(())
}

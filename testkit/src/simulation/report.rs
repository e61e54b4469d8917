//! Shrinks the faults of a failed seed, and describes the run that is left.

use std::sync::Arc;

use super::{SEED_VARIABLE, fault::Planned, timeline::Timeline};

pub(super) struct Outcome {
    pub(super) failure: Option<String>,
    pub(super) faults: Vec<Planned>,
    pub(super) timeline: Arc<Timeline>,
}

/// `again` runs the seed with the given faults, and also records its commits.
pub(super) fn of_failure(
    seed: u64,
    first: Outcome,
    is_whole: bool,
    again: impl Fn(&[Planned]) -> Outcome,
) -> String {
    let planned = first.faults.len();
    let second = again(&first.faults);
    let repeats = second.failure == first.failure;
    let Outcome { failure, faults, timeline } = if repeats { shrink(second, again) } else { first };
    let failure = failure.unwrap_or_default();
    let list: String = faults.iter().map(|fault| format!("\n  {fault}")).collect();
    let advice = match (repeats, is_whole) {
        (false, _) => "The seed does not repeat, so its faults are not shrunk. `Simulation::twice` shows where its runs differ.".to_owned(),
        (true, false) => format!("Run the test with {SEED_VARIABLE}={seed} to see every message and commit."),
        (true, true) => String::new(),
    };
    format!(
        "seed {seed} fails: {failure}\n\nwith {} of its {planned} faults:{list}\n\n{}\n\n{advice}",
        faults.len(),
        timeline.text(&failure, is_whole),
    )
}

/// Leaves out one fault at a time, as long as the run fails in the same way.
fn shrink(mut least: Outcome, again: impl Fn(&[Planned]) -> Outcome) -> Outcome {
    // The numbers in a message may change with the faults.
    let kind = |it: &Outcome| Some(it.failure.as_ref()?.split(char::is_numeric).next()?.to_owned());
    loop {
        let before = least.faults.len();
        for index in (0..before).rev() {
            let mut fewer = least.faults.clone();
            fewer.remove(index);
            let outcome = again(&fewer);
            if kind(&outcome) == kind(&least) {
                least = outcome;
            }
        }
        if least.faults.len() == before {
            return least;
        }
    }
}

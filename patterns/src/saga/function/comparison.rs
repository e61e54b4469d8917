//! Compares a replayed turn with its journal entry.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
};

use crate::saga::format::{
    Action, JournalEntry, Match, NUMBER_MARK, Shape, StepRequest, fingerprint, hash,
};

/// The shapes of the values in a turn that has just run.
#[derive(Default)]
pub(crate) struct Shapes {
    /// One for the parameters of each step.
    pub(crate) steps: Vec<Shape>,
    pub(crate) result: Shape,
}

/// Returns for each step of `turn` its position in the recorded steps. `None`: the function decided differently.
///
/// Errors that end the saga may differ, because they can depend on the order of a map.
pub(crate) fn match_turns(
    turn: &JournalEntry,
    shapes: &Shapes,
    recorded: &JournalEntry,
) -> Option<Vec<usize>> {
    let is_same_end = match (&turn.end, &recorded.end) {
        (Some(Ok(now)), Some(Ok(earlier))) => shapes.result.matches(now, earlier, Match::Loose),
        (Some(Err(_)), Some(Err(_))) | (None, None) => true,
        _ => false,
    };
    let is_same = turn.cause == recorded.cause
        && turn.dropped == recorded.dropped
        && turn.pivot == recorded.pivot
        && turn.continues_with.is_some() == recorded.continues_with.is_some()
        && is_same_end;
    if is_same { match_steps(&turn.steps, &shapes.steps, &recorded.steps) } else { None }
}

fn match_steps(
    steps: &[StepRequest],
    shapes: &[Shape],
    recorded: &[StepRequest],
) -> Option<Vec<usize>> {
    if steps.len() != recorded.len() {
        return None;
    }
    let mut unmatched = HashMap::<_, Vec<_>>::new();
    for (position, step) in recorded.iter().enumerate() {
        unmatched.entry(step_fingerprint(step)).or_default().push(position);
    }
    let mut positions = vec![None; steps.len()];
    for how in [Match::Exact, Match::Reordered] {
        for ((step, shape), position) in steps.iter().zip(shapes).zip(&mut positions) {
            if position.is_none() {
                let similar = unmatched.entry(step_fingerprint(step)).or_default();
                *position = take_only(similar, |other| is_same(step, shape, &recorded[other], how));
            }
        }
    }
    let mut unmatched: BTreeSet<_> = unmatched.into_values().flatten().collect();
    // Steps that differ only in their random parts are matched by their order.
    for ((step, shape), position) in steps.iter().zip(shapes).zip(&mut positions) {
        if position.is_none() && shape.has_random() {
            let is_match = |other: &usize| is_same(step, shape, &recorded[*other], Match::Loose);
            *position = Some(unmatched.take(&unmatched.iter().copied().find(is_match)?)?);
        }
    }
    let mut has_changed_sleep = false;
    for (step, position) in
        steps.iter().zip(&mut positions).filter(|(_, position)| position.is_none())
    {
        let is_changed_form = |other: &&usize| {
            let other = &recorded[**other];
            step.key == other.key
                && match (&step.action, &other.action) {
                    // A sleep keeps its recorded deadline when its duration is changed in the code.
                    (Action::Sleep(_), Action::Sleep(_)) => true,
                    // The execution decides whether its input may differ.
                    (Action::Run(name), Action::Run(other)) => name == other,
                    _ => false,
                }
        };
        let other = *unmatched.iter().find(is_changed_form)?;
        if matches!(step.action, Action::Sleep(_)) && mem::replace(&mut has_changed_sleep, true) {
            return None;
        }
        *position = unmatched.take(&other);
    }
    positions.into_iter().collect()
}

/// Removes the position that matches. Among several, a guess could give a step the result of another.
fn take_only(positions: &mut Vec<usize>, is_match: impl Fn(usize) -> bool) -> Option<usize> {
    let mut matches = (0..positions.len()).filter(|index| is_match(positions[*index]));
    let index = matches.next().filter(|_| matches.next().is_none())?;
    Some(positions.swap_remove(index))
}

/// Gives a key to each step that a replay could confuse with an earlier one.
pub(crate) fn number_equal_steps(steps: &mut [StepRequest], shapes: &[Shape]) {
    if steps.len() < 2 {
        return;
    }
    // The first step of each kind, and the number of its equals.
    let mut seen = HashMap::<_, Vec<(usize, usize)>>::new();
    for position in 0..steps.len() {
        let is_equal = |a: usize, b: usize| is_same(&steps[a], &shapes[a], &steps[b], Match::Exact);
        let similar = seen.entry(step_fingerprint(&steps[position])).or_default();
        match similar
            .iter_mut()
            .find(|(first, _)| is_equal(position, *first) || is_equal(*first, position))
        {
            Some((_, count)) => {
                *count += 1;
                let key = &mut steps[position].key;
                *key = Some(format!("{}{NUMBER_MARK}{count}", key.as_deref().unwrap_or_default()));
            }
            None => similar.push((position, 1)),
        }
    }
}

/// The undo, retries and timeout may change while a saga is running. The recorded ones remain in use.
fn is_same(step: &StepRequest, shape: &Shape, other: &StepRequest, how: Match) -> bool {
    (&step.key, step.is_detached, &step.input) == (&other.key, other.is_detached, &other.input)
        && match (&step.action, &other.action) {
            (Action::Call(call), Action::Call(other)) => {
                (&call.service, call.version) == (&other.service, other.version)
                    && call.signalled_saga() == other.signalled_saga()
                    && (call.method == other.method || call.former_names.contains(&&*other.method))
                    && shape.matches(&call.params, &other.params, how)
            }
            (Action::Child(sent), Action::Child(other))
            | (Action::Task(sent), Action::Task(other))
            | (Action::Publish(sent), Action::Publish(other)) => {
                sent.version == other.version
                    && (sent.name == other.name || sent.former_names.contains(&&*other.name))
                    && shape.matches(&sent.data, &other.data, how)
            }
            (action, other) => action == other,
        }
}

fn step_fingerprint(step: &StepRequest) -> u64 {
    match &step.action {
        Action::Call(call) => {
            hash(&(&step.key, &call.service, call.signalled_saga(), fingerprint(&call.params)))
        }
        Action::Run(name) | Action::Signal(name) => hash(&(&step.key, name, &step.input)),
        Action::Sleep(until) => hash(&(&step.key, until)),
        Action::Child(sent) | Action::Task(sent) | Action::Publish(sent) => {
            hash(&(&step.key, fingerprint(&sent.data)))
        }
        Action::Event { name, key } => hash(&(&step.key, name, key)),
    }
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use serde_json::{Value, json};

    use super::*;
    use crate::saga::format::{Call, Method};

    fn call(params: &Value) -> StepRequest {
        StepRequest::new(Action::Call(
            Call::new("shop", Method::named("reserve"), params).unwrap().value,
        ))
    }

    fn sleep(ms: i64) -> StepRequest {
        StepRequest::new(Action::Sleep(DateTime::from_timestamp_millis(ms).unwrap()))
    }

    fn match_steps(steps: &[StepRequest], recorded: &[StepRequest]) -> Option<Vec<usize>> {
        super::match_steps(steps, &vec![Shape::default(); steps.len()], recorded)
    }

    #[test]
    fn order_of_steps_and_sets_does_not_matter() {
        let recorded = [call(&json!({"skus": [1, 2, 3]})), call(&json!(7)), sleep(5)];
        let steps = [sleep(5), call(&json!({"skus": [3, 1, 2]})), call(&json!(7))];
        assert_eq!(match_steps(&steps, &recorded), Some(vec![2, 0, 1]));
        assert_eq!(match_steps(&[call(&json!([1, 2]))], &[call(&json!([1, 3]))]), None);
        assert_eq!(match_steps(&[call(&json!([[1], 2]))], &[call(&json!([1, [2]]))]), None);
        assert_eq!(match_steps(&steps[..2], &recorded), None);
    }

    #[test]
    fn new_optional_fields_and_other_sleep_durations_are_accepted() {
        let (old, new) = (call(&json!({"id": 1})), call(&json!({"id": 1, "note": null})));
        assert_eq!(match_steps(&[new, sleep(9)], &[sleep(5), old.clone()]), Some(vec![1, 0]));
        // It is unknown which of the sleeps was changed to which.
        assert_eq!(match_steps(&[sleep(8), sleep(9)], &[sleep(5), sleep(6)]), None);
        assert_eq!(match_steps(&[sleep(9)], &[old]), None);
    }
}

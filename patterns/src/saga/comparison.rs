//! Compares a replayed turn with its journal entry.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde_json::Value;

use super::journal::{Action, JournalEntry, Outcome, StepRequest};

/// Returns for each step of `turn` its position in the recorded steps. `None`: the function decided differently.
///
/// Errors that end the saga may differ, because they can depend on the order of a map.
pub(super) fn match_turns(turn: &JournalEntry, recorded: &JournalEntry) -> Option<Vec<usize>> {
    let end = |end: &Option<Outcome>| end.as_ref().map(|end| end.as_ref().ok().map(fingerprint));
    let is_same = turn.cause == recorded.cause
        && turn.dropped == recorded.dropped
        && turn.pivot == recorded.pivot
        && end(&turn.end) == end(&recorded.end);
    if is_same { match_steps(&turn.steps, &recorded.steps) } else { None }
}

fn match_steps(steps: &[StepRequest], recorded: &[StepRequest]) -> Option<Vec<usize>> {
    if steps.len() != recorded.len() {
        return None;
    }
    let mut unmatched: HashMap<_, _> = recorded.iter().map(step_fingerprint).zip(0..).collect();
    let mut positions: Vec<_> =
        steps.iter().map(|step| unmatched.remove(&step_fingerprint(step))).collect();
    let mut missing = steps.iter().zip(&mut positions).filter(|(_, position)| position.is_none());
    if let Some((step, position)) = missing.next() {
        let (_, other) = unmatched.into_iter().next()?;
        // A sleep keeps its recorded deadline when its duration is changed in the code.
        let is_sleep = |step: &StepRequest| matches!(step.action, Action::Sleep(_));
        let is_same_sleep =
            is_sleep(step) && is_sleep(&recorded[other]) && step.key == recorded[other].key;
        if missing.next().is_some() || !is_same_sleep {
            return None;
        }
        *position = Some(other);
    }
    positions.into_iter().collect()
}

/// Returns a step that equals an earlier one.
pub(super) fn repeated_step(steps: &[StepRequest]) -> Option<&StepRequest> {
    if steps.len() < 2 {
        return None;
    }
    let mut seen = HashMap::new();
    steps.iter().find(|step| seen.insert(step_fingerprint(step), ()).is_some())
}

/// The undo, retries and timeout may change while a saga is running. The recorded ones remain in use.
fn step_fingerprint(step: &StepRequest) -> u64 {
    match &step.action {
        Action::Call(call) => {
            hash(&(&step.key, &call.service, &call.method, fingerprint(&call.params)))
        }
        other => hash(&(&step.key, other.to_string())),
    }
}

/// Hashes a value so that the order of sets and maps does not matter, nor whether a field is null or missing.
pub(super) fn fingerprint(value: &Value) -> u64 {
    // A sum does not depend on the order.
    let sum = |parts: &mut dyn Iterator<Item = u64>| parts.fold(0, u64::wrapping_add);
    match value {
        Value::Array(items) => hash(&("array", sum(&mut items.iter().map(fingerprint)))),
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            hash(&(
                "object",
                sum(&mut fields.map(|(name, value)| hash(&(name, fingerprint(value))))),
            ))
        }
        scalar => hash(scalar),
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use serde_json::json;

    use super::{super::journal::Call, *};

    fn call(params: &Value) -> StepRequest {
        StepRequest::new(Action::Call(Call::new("shop", "reserve", params).unwrap().value))
    }

    fn sleep(ms: i64) -> StepRequest {
        StepRequest::new(Action::Sleep(DateTime::from_timestamp_millis(ms).unwrap()))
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

//! Which steps and results a replay takes for the recorded ones.

use std::collections::{BTreeMap, HashSet};

use postrider_patterns::saga::{Execution, SagaFunction};
use serde::Serialize;
use serde_json::json;

use super::{NOW, ask, function, run};

fn asking(params: impl Serialize + Clone + Send + Sync + 'static) -> SagaFunction {
    function(move |saga| {
        let params = params.clone();
        async move { ask(&saga, params).await }
    })
}

/// Starts two steps at once, and returns the reply to the first.
fn asking_both<T: Serialize + Clone + Send + Sync + 'static>(a: T, b: T) -> SagaFunction {
    function(move |saga| {
        let (a, b) = (a.clone(), b.clone());
        async move { tokio::join!(biased; ask(&saga, a), ask(&saga, b)).0 }
    })
}

fn returning(result: impl Serialize + Clone + Send + Sync + 'static) -> SagaFunction {
    SagaFunction::new(move |_saga, _: u64| std::future::ready(Ok(result.clone())))
}

fn replays(old: &SagaFunction, new: &SagaFunction) -> bool {
    let (journal, end) = run(old);
    end.unwrap();
    Execution::replay(new, "saga", &journal).is_ok()
}

#[derive(Clone, Serialize)]
struct Route(&'static str, &'static str);

#[derive(Clone, Serialize)]
enum Move {
    Between(u8, u8),
    Along { legs: Vec<(u8, u8)> },
}

#[test]
fn tuples_are_ordered_at_any_depth() {
    let along = |leg| Move::Along { legs: vec![(0, 0), leg] };
    let by_key = |pair| BTreeMap::from([(7, Some(pair))]);
    for (number, (old, new)) in [
        (asking(("ann", "bob", 5)), asking(("bob", "ann", 5))),
        (asking([1, 2]), asking([2, 1])),
        (asking(Route("a", "b")), asking(Route("b", "a"))),
        (asking(Move::Between(1, 2)), asking(Move::Between(2, 1))),
        (asking(along((1, 2))), asking(along((2, 1)))),
        (asking(by_key((1, 2))), asking(by_key((2, 1)))),
        (asking(HashSet::from([(1, 2)])), asking(HashSet::from([(2, 1)]))),
        (returning((1, 2)), returning((2, 1))),
    ]
    .iter()
    .enumerate()
    {
        assert!(replays(old, old), "{number}");
        assert!(!replays(old, new), "{number}");
    }
}

#[test]
fn numbers_with_the_same_bits_differ() {
    assert!(!replays(&asking(-1), &asking(u64::MAX)));
    assert!(!replays(&returning(1.5), &returning(1.5_f64.to_bits())));
    assert_eq!(run(&asking_both(json!(-1), json!(u64::MAX))).1, Ok(()));
}

#[test]
fn sets_and_lists_replay_in_another_order() {
    let pairs = || (0..50).map(|number| (number, number + 1));
    let set = || pairs().collect::<HashSet<_>>();
    assert!(replays(&asking(set()), &asking(set())));
    assert!(replays(&returning(set()), &returning(set())));
    assert!(replays(&asking(json!({ "set": set() })), &asking(json!({ "set": set() }))));
    assert!(replays(&asking(Vec::from_iter(set())), &asking(Vec::from_iter(set()))));
    assert!(!replays(&asking(vec![1, 1, 2]), &asking(vec![1, 2, 2])));
}

#[test]
fn steps_that_differ_in_order_can_start_together_and_keep_their_results() {
    for (old, swapped) in [
        (asking_both((1, 2), (2, 1)), asking_both((2, 1), (1, 2))),
        (asking_both(vec![1, 2], vec![2, 1]), asking_both(vec![2, 1], vec![1, 2])),
    ] {
        let (journal, end) = run(&old);
        assert_eq!(end, Ok(()));
        let mut saga = Execution::resume(&swapped, "saga", &journal[..1]).unwrap();
        saga.reply(0, Ok(json!(12)));
        saga.reply(1, Ok(json!(21)));
        while saga.turn(NOW).unwrap().is_some() {}
        assert_eq!(saga.progress().end, Some(Ok(json!(21))));
    }
}

#[test]
fn a_reordered_list_is_accepted_only_if_one_step_is_left_for_it() {
    let old = asking_both(vec![1, 2, 3], vec![3, 2, 1]);
    assert!(replays(&old, &asking_both(vec![2, 1, 3], vec![3, 2, 1])));
    assert!(!replays(&old, &asking_both(vec![2, 1, 3], vec![2, 3, 1])));
}

#[test]
fn equal_sets_are_equal_steps() {
    let set = || (0..50).collect::<HashSet<_>>();
    assert!(replays(&asking_both(set(), set()), &asking_both(set(), set())));
}

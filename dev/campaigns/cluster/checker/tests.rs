use super::*;

type Facts = Vec<(Duration, Fact)>;

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const KILL: Outage = Outage { begin: at(10), detected: at(10), complete: at(10), end: at(50) };

/// A minute in which message `n` is sent and handled in second `n`, by the instances in turn.
fn flawless() -> Facts {
    let mut facts = Facts::new();
    for instance in [0, 1] {
        facts.extend([(at(0), Fact::Starting(instance)), (at(0), Fact::Ready(instance, true))]);
    }
    for number in 1..=60 {
        for (pattern, client) in Pattern::ALL.into_iter().flat_map(|p| CLIENTS.map(|c| (p, c))) {
            let id = Id { pattern, client, number };
            let handlers = [0, 1].into_iter();
            let handlers =
                handlers.filter(|by| pattern.is_broadcast() || u32::from(*by) == number % 2);
            let handled = handlers.map(|by| Fact::Handled(id, by));
            let all = [Fact::Sent(id), Fact::Accepted(id)].into_iter().chain(handled);
            facts.extend(all.map(|fact| (at(number.into()), fact)));
        }
    }
    facts
}

fn judge(mut facts: Facts, outage: Outage, limits: Limits) -> Report {
    facts.sort_by_key(|(time, _)| *time);
    check(&facts, &[outage], at(60), limits)
}

const fn id(pattern: Pattern, number: u32) -> Id {
    Id { pattern, client: 0, number }
}

/// The messages of a pattern from client 0 fail between two seconds.
fn failing(pattern: Pattern, after: u32, before: u32) -> Facts {
    let mut facts = flawless();
    for (_, fact) in &mut facts {
        if let Fact::Accepted(id) = *fact
            && (id.pattern, id.client) == (pattern, 0)
            && (after + 1..before).contains(&id.number)
        {
            *fact = Fact::Failed(id, "unavailable".into());
        }
    }
    facts
}

fn without_handling(is_dropped: impl Fn(Id, Instance) -> bool) -> Facts {
    let mut facts = flawless();
    facts.retain(|(_, fact)| !matches!(*fact, Fact::Handled(id, by) if is_dropped(id, by)));
    facts
}

#[test]
fn passes_a_flawless_run() {
    let report = judge(flawless(), KILL, Limits::DRAIN);
    assert_eq!(report.violations, [""; 0]);
    for row in report.patterns.values() {
        assert_eq!((row.accepted, row.repeated, row.without_result), (120, 0, at(1)));
    }
}

#[test]
fn fails_on_one_lost_message_of_any_pattern_that_promises_it() {
    for pattern in Pattern::ALL {
        let facts = without_handling(|handled, _| handled == id(pattern, 20));
        let report = judge(facts, KILL, Limits::UNTIMED);
        let is_promised =
            !matches!(pattern, Pattern::Discovery | Pattern::Configuration | Pattern::Cancellation);
        assert_eq!(report.patterns[&pattern].lost, usize::from(is_promised), "{pattern:?}");
        assert_eq!(report.violations.len(), usize::from(is_promised), "{pattern:?}");
    }
}

#[test]
fn counts_an_operation_that_never_ends_as_lost() {
    let mut facts = flawless();
    facts.retain(|(_, fact)| *fact != Fact::Accepted(id(Pattern::Sagas, 20)));
    assert_eq!(judge(facts, KILL, Limits::UNTIMED).patterns[&Pattern::Sagas].lost, 1);
}

#[test]
fn only_a_disconnected_instance_may_miss_ephemeral_events() {
    for (disconnected, lost) in [(0, 1), (1, 0)] {
        let missed = (id(Pattern::EphemeralEvents, 11), 1);
        let mut facts = without_handling(|id, by| (id, by) == missed);
        facts.push((at(10), Fact::Disconnected(disconnected)));
        assert_eq!(judge(facts, KILL, Limits::OUTAGE).violations.len(), lost);
    }
}

#[test]
fn tells_repetition_from_reordering() {
    let cases: [(&[u32], _, _, _); 6] = [
        (&[21, 22, 21, 22, 23], None, 2, false),
        (&[21, 21, 22, 23], None, 1, false),
        (&[22, 21, 23], None, 0, true),
        (&[21, 22, 21, 23], None, 1, true),
        (&[21, 22, 21, 23], Some(21), 1, false),
        (&[22, 21, 22, 23], Some(21), 1, true),
    ];
    for (sequence, sent_twice, repeated, is_reordered) in cases {
        let id = |number| id(Pattern::OrderedEvents, number);
        let mut facts = without_handling(|handled, _| (id(21)..=id(23)).contains(&handled));
        facts.extend(sequence.iter().map(|number| (at(23), Fact::Handled(id(*number), 0))));
        facts.extend(sent_twice.map(|number| (at(21), Fact::Sent(id(number)))));
        let report = judge(facts, KILL, Limits::OUTAGE);
        let row = &report.patterns[&Pattern::OrderedEvents];
        assert_eq!((row.repeated, row.reordered > 0), (repeated, is_reordered), "{sequence:?}");
        assert_eq!(report.violations.len(), usize::from(is_reordered), "{sequence:?}");
    }
}

#[test]
fn fails_if_two_instances_handle_a_key_at_once() {
    for (first_ends, violations) in [(19, 0), (21, 1)] {
        let id = id(Pattern::OrderedEvents, 10);
        let mut facts = flawless();
        facts.extend([(at(10), Fact::Entered(id, 0)), (at(first_ends), Fact::Left(id, 0))]);
        facts.extend([(at(20), Fact::Entered(id, 1)), (at(20), Fact::Left(id, 1))]);
        assert_eq!(judge(facts, KILL, Limits::UNTIMED).violations.len(), violations);
    }
}

#[test]
fn limits_the_time_without_a_result_for_each_client() {
    for (limits, seconds) in [(Limits::OUTAGE, 15), (Limits::DRAIN, 5)] {
        let within = judge(failing(Pattern::Queries, 10, 10 + seconds), KILL, limits);
        assert_eq!(within.patterns[&Pattern::Queries].without_result, at(seconds.into()));
        assert_eq!(within.violations, [""; 0]);
        let beyond = judge(failing(Pattern::Queries, 10, 11 + seconds), KILL, limits);
        assert_eq!(beyond.violations.len(), 1);
    }
}

#[test]
fn counts_from_the_detection_and_also_after_the_return() {
    let freeze = Outage { detected: at(20), complete: at(20), end: at(40), ..KILL };
    for (after, before, seconds) in [(9, 34, 14), (9, 19, 1), (41, 58, 17), (50, 61, 10)] {
        let report = judge(failing(Pattern::Queries, after, before), freeze, Limits::OUTAGE);
        assert_eq!(report.patterns[&Pattern::Queries].without_result, at(seconds));
    }
}

#[test]
fn requires_results_during_the_outage_without_time_limits() {
    let report = judge(failing(Pattern::Streams, 9, 51), KILL, Limits::UNTIMED);
    assert_eq!(report.violations, ["Streams of client 0: none while the node was gone"]);
}

#[test]
fn allows_no_failed_saga_in_a_drain() {
    let violations = |limits| judge(failing(Pattern::Sagas, 10, 12), KILL, limits).violations;
    assert_eq!(violations(Limits::DRAIN), ["Sagas: 1 failed"]);
    assert_eq!(violations(Limits::OUTAGE), [""; 0]);
}

#[test]
fn fails_if_an_instance_is_ready_without_work() {
    let mut facts = flawless();
    for (_, fact) in &mut facts {
        if let Fact::Handled(Id { pattern: Pattern::Calls, number: 11..22, .. }, by) = fact {
            *by = 1;
        }
    }
    let report = judge(facts.clone(), KILL, Limits::OUTAGE);
    assert_eq!(report.violations, ["instance 0: ready without work for 12.0s; the limit is 10s"]);
    facts.extend([(at(13), Fact::Ready(0, false)), (at(22), Fact::Ready(0, true))]);
    assert_eq!(judge(facts, KILL, Limits::OUTAGE).violations, [""; 0]);
}

#[test]
fn fails_if_an_instance_works_but_is_not_ready() {
    let mut facts = flawless();
    facts.extend([(at(11), Fact::Ready(1, false)), (at(23), Fact::Ready(1, true))]);
    let report = judge(facts, KILL, Limits::OUTAGE);
    assert_eq!(
        report.violations,
        ["instance 1: working but not ready for 12.0s; the limit is 10s"]
    );
}

#[test]
fn fails_if_a_new_instance_never_works() {
    let mut facts = flawless();
    facts.push((at(20), Fact::Starting(2)));
    let report = judge(facts, KILL, Limits::UNTIMED);
    assert_eq!(report.instances[&2].without_work, at(40));
    assert!(report.violations.iter().any(|each| each.starts_with("readiness of instance 2")));
}

#[test]
fn a_stopped_instance_needs_work_only_until_it_stops() {
    for (stop, is_violated) in [(20, false), (40, true)] {
        let mut facts = flawless();
        facts.retain(|(time, fact)| *time <= at(20) || !matches!(fact, Fact::Handled(_, 1)));
        let takeovers = flawless().into_iter().filter_map(|(time, fact)| match fact {
            Fact::Handled(id, 1) if time > at(20) && !id.pattern.is_broadcast() => {
                Some((time, Fact::Handled(id, 0)))
            }
            _ => None,
        });
        facts.extend(takeovers.chain([(at(stop), Fact::Stopping(1))]));
        let violations = judge(facts, KILL, Limits::OUTAGE).violations;
        assert_eq!(!violations.is_empty(), is_violated, "{violations:?}");
    }
}

#[test]
fn only_settings_may_pause_longer_after_a_silent_failure() {
    for (pattern, before, is_violated) in [
        (Pattern::Configuration, 30, false),
        (Pattern::Configuration, 35, true),
        (Pattern::Calls, 30, true),
    ] {
        let violations = judge(failing(pattern, 10, before), KILL, Limits::SILENCE).violations;
        assert_eq!(!violations.is_empty(), is_violated, "{violations:?}");
    }
}

#[test]
fn fails_if_a_message_waits_long_after_the_return_of_a_silent_node() {
    for (number, violations) in [(45, 0), (55, 1)] {
        let held = id(Pattern::Tasks, number);
        let mut facts = without_handling(|handled, _| handled == held);
        facts.push((at(90), Fact::Handled(held, 0)));
        assert_eq!(judge(facts, KILL, Limits::SILENCE).violations.len(), violations);
    }
}

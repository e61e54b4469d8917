use super::*;

const SECOND: Duration = Duration::from_secs(1);

const OWN: QueueRules = QueueRules {
    requeue: Requeue::Counted,
    is_ordered: false,
    is_temporary: false,
    counts_releases: false,
    max_retry_hold: Duration::from_secs(5),
    handler_wait: Duration::from_secs(60),
};

fn queue(name: &str) -> QueueRules {
    match name {
        "own" => OWN,
        "counting" => QueueRules { counts_releases: true, ..OWN },
        "adopted" => QueueRules { requeue: Requeue::Copied, ..OWN },
        "drop-head" => QueueRules { requeue: Requeue::Held, ..OWN },
        "uncounted" => QueueRules { requeue: Requeue::InProcess, ..OWN },
        "temporary" => QueueRules { requeue: Requeue::InProcess, is_temporary: true, ..OWN },
        "ordered" => QueueRules { is_ordered: true, ..OWN },
        _ => panic!("no queue '{name}'"),
    }
}

fn disposition(name: &str) -> Disposition {
    match name {
        "ack" => Disposition::Ack,
        "parked" => Disposition::Parked,
        "release" => Disposition::Release,
        "retry" => Disposition::Retry(9 * SECOND),
        "postpone" => Disposition::Postpone(9 * SECOND),
        "not-due" => Disposition::NotDue(9 * SECOND),
        "pass" => Disposition::Pass,
        "no-handler" => Disposition::NoHandler(HandlerError::unsupported("unknown")),
        "dead-letter" => Disposition::DeadLetter(HandlerError::invalid("bad")),
        _ => panic!("no disposition '{name}'"),
    }
}

fn show(action: Action) -> String {
    match action {
        Action::Ack => "ack".to_owned(),
        Action::Retry(delay) => format!("retry:{delay:?}"),
        Action::Return { after: Duration::ZERO } => "return".to_owned(),
        Action::Return { after } => format!("{after:?},return"),
        Action::Copy { after: Duration::ZERO, delay } => format!("copy:{delay:?}"),
        Action::Copy { after, delay: Duration::ZERO } => format!("{after:?},copy"),
        Action::Copy { .. } => panic!("{action:?} waits twice"),
        Action::Hold(time) => format!("hold:{time:?}"),
        Action::DeadLetter => "dead".to_owned(),
    }
}

/// The first row that matches applies. Its columns are the actions without a refusal, and after `NoDelay`, `Outage` and
/// `NoCopy`. A row with one action has it in all of them.
const TABLE: &str = "
    ack          *          ack
    dead-letter  *          dead
    parked       ordered    hold:1s
    parked       *          ack
    release      ordered    hold:1s
    release      *          return
    retry        own        retry:9s
    retry        counting   retry:9s
    retry        adopted    copy:9s    hold:5s    hold:5s  hold:5s
    retry        ordered    hold:9s
    retry        *          hold:5s
    postpone     drop-head  hold:9s
    postpone     temporary  hold:9s
    postpone     ordered    hold:9s
    postpone     *          copy:9s    1s,copy    1s,copy  hold:9s
    not-due      ordered    hold:9s
    not-due      counting   copy:9s    1s,copy    1s,copy  dead
    not-due      *          copy:9s    1s,copy    1s,copy  1s,return
    pass         ordered    hold:50ms
    pass         counting   copy:50ms  50ms,copy  1s,copy  dead
    pass         *          copy:50ms  50ms,copy  1s,copy  1s,return
    no-handler   temporary  dead
    no-handler   ordered    hold:50ms
    no-handler   counting   copy:50ms  50ms,copy  1s,copy  dead
    no-handler   *          copy:50ms  50ms,copy  1s,copy  1s,return
";

#[test]
fn chooses_for_each_disposition_queue_and_refusal() {
    let rows: Vec<Vec<_>> =
        TABLE.trim().lines().map(|row| row.split_whitespace().collect()).collect();
    let refusals = [None, Some(Refusal::NoDelay), Some(Refusal::Outage), Some(Refusal::NoCopy)];
    let queues = ["own", "counting", "adopted", "drop-head", "uncounted", "temporary", "ordered"];
    for name in rows.iter().map(|row| row[0]) {
        for kind in queues {
            let row = rows.iter().find(|row| row[0] == name && [kind, "*"].contains(&row[1]));
            let expected = row.unwrap()[2..].iter().cycle();
            let chosen = |refusal| {
                let history = History { refusal, ..History::default() };
                show(choose(&disposition(name), &queue(kind), history))
            };
            for (refusal, expected) in refusals.into_iter().zip(expected) {
                assert_eq!(chosen(refusal), *expected, "{name} on {kind} after {refusal:?}");
            }
            assert_eq!(chosen(Some(Refusal::Closed)), "return", "{name} on {kind}");
        }
    }
}

#[test]
fn a_message_without_a_handler_waits_for_exactly_the_stated_time() {
    let (mut history, mut delays) = (History::default(), Vec::new());
    while let Action::Copy { delay, .. } = choose(&disposition("no-handler"), &OWN, history) {
        history.waited += delay;
        delays.push(delay.as_millis());
    }
    assert_eq!(delays, [50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 8_850]);
    assert_eq!(choose(&disposition("no-handler"), &OWN, history), Action::DeadLetter);
    assert_eq!(show(choose(&Disposition::Pass, &OWN, history)), "copy:30s");
}

#[test]
fn held_messages_neither_spin_nor_wait_without_end() {
    let ordered = queue("ordered");
    let history = History { held: MAX_TOTAL_DELAY - SECOND, ..History::default() };
    assert_eq!(choose(&disposition("retry"), &ordered, history), Action::Hold(SECOND));
    let postponed = Disposition::Postpone(Duration::ZERO);
    assert_eq!(choose(&postponed, &ordered, history), Action::Hold(MIN_HOLD));
}

#[test]
fn classifies_refusals_by_one_rule() {
    use Refusal::{Closed, NoCopy, NoDelay, Outage};
    for (kind, text, delayed, undelayed) in [
        (ErrorKind::Closed, "closed", Closed, Closed),
        (ErrorKind::Unavailable, "queue limit in vhost '/' (9) is reached", NoDelay, Outage),
        (ErrorKind::Unknown, "the connection was lost", NoDelay, Outage),
        (ErrorKind::Unauthorized, "no configure permission", NoDelay, NoCopy),
        (ErrorKind::NotFound, "the delay queue is not provisioned", NoDelay, NoCopy),
        (ErrorKind::Rejected, "ACCESS_REFUSED - write access", NoDelay, NoCopy),
        (ErrorKind::Rejected, "the queue is full", NoCopy, NoCopy),
        (ErrorKind::Invalid, "the message is too large", NoCopy, NoCopy),
    ] {
        let error = Error::new(kind, "publish", text);
        let found = (Refusal::of(&error, true), Refusal::of(&error, false));
        assert_eq!(found, (delayed, undelayed), "{text}");
    }
}

#[test]
fn an_outage_holds_a_message_and_later_makes_way() {
    let outage = Disposition::Outage(HandlerError::outage("no login".to_owned()));
    let copy = |delay| Action::Copy { after: MAX_HOLD, delay };
    for (kind, seconds, refusal, expected) in [
        ("own", 0, None, Action::Hold(MIN_OUTAGE_DELAY)),
        ("own", 8, None, Action::Hold(4 * SECOND)),
        ("counting", 10, None, copy(5 * SECOND)),
        ("own", 600, None, copy(MAX_OUTAGE_DELAY)),
        ("own", 600, Some(Refusal::NoDelay), copy(Duration::ZERO)),
        ("counting", 600, Some(Refusal::Outage), Action::Hold(MAX_OUTAGE_DELAY)),
        ("counting", 600, Some(Refusal::NoCopy), Action::Hold(MAX_OUTAGE_DELAY)),
        ("ordered", 600, None, Action::Hold(MAX_OUTAGE_DELAY)),
        ("temporary", 600, None, Action::Hold(MAX_OUTAGE_DELAY)),
        ("drop-head", 600, None, Action::Hold(MAX_OUTAGE_DELAY)),
    ] {
        let history = History { refusal, outage: seconds * SECOND, ..History::default() };
        assert_eq!(choose(&outage, &queue(kind), history), expected, "{kind} {history:?}");
    }
}

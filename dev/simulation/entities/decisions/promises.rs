//! The checks. `Site::check_rows` compares the final rows with the events.

use std::collections::BTreeMap;

use postrider::{
    RpcError,
    error::codes,
    event_sourcing::Origin,
    prelude::*,
    service::ProblemKind,
    store::{ItemQuery, StoredEvent},
};
use serde_json::Value;

use super::{
    bank::{FROZEN, NO_MONEY, Reply, amount},
    callers::{id_of, send},
    plan::{ACCOUNTS, Fate},
    tables,
    world::{Sent, World},
};
use crate::{
    applied::{note, note_if},
    entities::{
        account::{Booking, Kind},
        promises::{DERIVED_DATA, ONE_COMMAND, OWN_COMMAND},
        world::{Span, overlap},
    },
    repairs::observer,
};

const ORDER: &str = "kept order";
const REFUSAL: &str = "the old release refuses an entity with a new event";
const ORIGIN: &str = "origin";
const ERASURE: &str = "erasure";
const REJECTION: &str = "a command is rejected";
const AFTER_RETRY: &str = "a kept command waits for a retry";
const AFTER_DEATH: &str = "a kept command follows a dead letter";
const AFTER_REDRIVE: &str = "a kept command waits for the redrive of a failed one";
const FEE: &str = "an event has a field that the old release lacks";
const ERASED_COMMAND: &str = "an erasure cancels a kept command";
const AFTER_CANCELLATION: &str = "a kept command follows a cancelled one";
const OTHER_SENDER: &str = "a kept command follows one of another sender and type";
pub(super) const OWN_PROCESS: &str = "an instance sends a command that it can handle itself";
pub(super) const REBUILT_LIST: &str = "rows are read during a rebuild";
pub(super) const TAKEOVER: &str = "a new version is listed while the old one runs";

/// Each must occur in the fixed seeds.
pub(super) const SITUATIONS: [&str; 16] = [
    OWN_PROCESS,
    ONE_COMMAND,
    OWN_COMMAND,
    REFUSAL,
    ORIGIN,
    ERASURE,
    REJECTION,
    AFTER_RETRY,
    AFTER_DEATH,
    AFTER_REDRIVE,
    FEE,
    ERASED_COMMAND,
    AFTER_CANCELLATION,
    OTHER_SENDER,
    REBUILT_LIST,
    TAKEOVER,
];

/// The kinds of which no item may remain.
const TRANSIENT_KINDS: [&str; 5] = [
    "postrider.erased_letters",
    "postrider.lined_command",
    "postrider.line_head",
    "postrider.line_check",
    "postrider.erasure_notice/groups.v2",
];

type Log = [(Booking, StoredEvent)];

fn numbers(log: &Log, account: usize) -> Vec<usize> {
    let own = log.iter().filter(|(booking, _)| booking.account == account);
    own.map(|(booking, _)| booking.number).collect()
}

/// An answer has all events from before its read `began`, and so the caller's own. It has no erased event, and none twice.
pub(super) async fn judge_read(
    world: &World,
    projection: &str,
    accounts: &[usize],
    answer: &BTreeMap<String, Vec<usize>>,
    (began, before): (Duration, &Log),
) {
    let after = world.log().await;
    let span = began..world.now();
    for account in accounts.iter().filter(|account| !world.has_erasure(**account, &span)) {
        let found = answer.get(&account.to_string()).map_or(&[][..], Vec::as_slice);
        let [least, most] = [before, &after].map(|log| numbers(log, *account));
        note_if(!least.is_empty(), OWN_COMMAND);
        world.demand(found.starts_with(&least) && most.starts_with(found), OWN_COMMAND, || {
            format!(
                "{projection} has {found:?} for {account} in {span:?}, not {least:?} to {most:?}"
            )
        });
    }
}

/// Without faults and restarts, only the old release makes a command fail, and it says why.
pub(super) fn judge_error(world: &World, booking: Booking, error: &RpcError, began: Duration) {
    let span = began..world.now();
    let is_disturbed = !world.site.incidents().is_empty()
        || world.plan.restarts().any(|restart| {
            let time = &restart.downtime;
            overlap(time, &span) || (restart.is_crash && time.start <= span.end)
        })
        || world.ledger().live.len() < world.plan.instances.len();
    let is_refusal = error.code() == codes::UNREADABLE_ENTITY;
    note_if(is_refusal, REFUSAL);
    let is_explained = world.runs_release(false) && (is_refusal || booking.kind == Kind::Refund);
    world.demand(is_disturbed || is_explained, REFUSAL, || {
        format!("{booking:?} fails in {span:?}: {error}")
    });
}

pub(super) async fn unfinished_work(world: &World) -> Option<String> {
    for kind in TRANSIENT_KINDS {
        let items = world.site.store().items(&ItemQuery::new(kind, 1)).await.expect("a store");
        if let Some(item) = items.first() {
            return Some(format!("an item of the kind {kind} remains: {item:?}"));
        }
    }
    let ledger = world.ledger();
    if ledger.live.values().filter(|(is_new, _)| *is_new).count() < world.plan.instances.len() {
        return Some("an instance does not start".to_owned());
    }
    let mut problems = ledger.live.values().flat_map(|(_, monitor)| monitor.health().problems);
    let problem = problems.find(|it| it.kind == ProblemKind::Projection)?;
    Some(format!("a problem stays: {}", problem.message))
}

pub(super) async fn judge_end(world: &World) {
    let mut all = world.ledger().sent.clone();
    for sent in &mut all {
        let answer = Box::pin(final_answer(world, sent)).await;
        sent.answer = Some(answer);
    }
    let log = world.log().await;
    for sent in &all {
        judge_command(world, sent, &log);
    }
    let kept = || all.iter().filter(|sent| world.plan.commands[sent.booking.number].kept.is_some());
    for (first, second) in kept().flat_map(|first| kept().map(move |second| (first, second))) {
        if first.booking.account == second.booking.account && first.span.end < second.span.start {
            judge_order(world, first, second, &log);
        }
    }
    if world.plan.has_tables {
        tables::judge(world, &all).await;
    }
    judge_origins(world, &log).await;
    judge_retired_rows(world, &log).await;
}

/// Returns the result of a kept command, or the answer that another one has got. A repetition must get the same reply.
async fn final_answer(world: &World, sent: &Sent) -> Result<Reply, String> {
    let post = observer(&world.site);
    let booking = sent.booking;
    if let Some(answer) = &sent.answer {
        if answer.is_ok() {
            let again = send(world, &post, booking).await;
            let is_gone = |again: &Result<Reply, String>| {
                again.as_ref().is_err_and(|code| code == codes::ERASED)
                    && may_be_erased(world, sent)
            };
            let is_right = |again| is_gone(again) || (again == answer && !is_erased(world, sent));
            world.demand(again.as_ref().is_ok_and(is_right), ONE_COMMAND, || {
                format!("{booking:?} has got {answer:?}, and then {again:?}")
            });
        }
        return answer.clone();
    }
    let task = post.tasks().await.expect("a store").get(&id_of(booking).into()).await;
    let task = task.expect("a store").expect("the record of an accepted command");
    let is_blank = task.tag.is_none() && task.preview("").is_empty() && task.failures.is_empty();
    world.demand(is_blank || !is_erased(world, sent), ERASURE, || {
        format!("{sent:?} has left {task:?}")
    });
    match (task.status, &task.error) {
        (StoredStatus::Done, None) => Ok(task.result().expect("a reply")),
        (StoredStatus::Done | StoredStatus::Failed, Some(error)) => Err(error.code().to_owned()),
        (status, _) => Err(status.to_string()),
    }
}

fn may_be_erased(world: &World, sent: &Sent) -> bool {
    world.has_erasure(sent.booking.account, &(sent.span.start..Duration::MAX))
}

/// Whether an erasure has begun after its answer, or after the store has accepted a kept one.
fn is_erased(world: &World, sent: &Sent) -> bool {
    let follows = |(account, span): &(usize, Span)| {
        *account == sent.booking.account && span.start > sent.span.end
    };
    world.ledger().erasures.iter().any(follows)
}

/// A success has one event, unless that was erased, and a failure has none.
fn judge_command(world: &World, sent: &Sent, log: &Log) {
    let Sent { booking, answer, .. } = sent;
    let fate = world.plan.commands[booking.number].kept;
    let own = log.iter().filter(|(stored, _)| stored.account == booking.account);
    let states = own.scan(0, |balance, (stored, event)| {
        *balance += amount(*stored);
        Some((stored, (event.version, *balance)))
    });
    let found: Vec<_> =
        states.filter(|(stored, _)| stored.number == booking.number).map(|it| it.1).collect();
    let may_be_erased = may_be_erased(world, sent);
    note_if(log.iter().any(|(stored, _)| stored.has_fee), FEE);
    note_if(is_erased(world, sent), ERASURE);
    world.demand(found.is_empty() || !is_erased(world, sent), ERASURE, || {
        format!("{sent:?} has the events {found:?}")
    });
    let is_right = match answer.as_ref().expect("a final answer") {
        // It may have run during the erasure.
        Err(code) if code == codes::ERASED => may_be_erased && found.len() <= 1,
        Err(code) if code == StoredStatus::Cancelled.as_str() && may_be_erased => {
            note_if(fate == Some(Fate::Runs), ERASED_COMMAND);
            found.is_empty()
        }
        Ok(reply) => {
            note(ONE_COMMAND);
            found == [*reply] || (found.is_empty() && may_be_erased)
        }
        Err(code) => {
            note_if(code == NO_MONEY, REJECTION);
            let has_cause = match fate {
                Some(Fate::Dies) => code == FROZEN,
                Some(Fate::IsCancelled(_)) if code == StoredStatus::Cancelled.as_str() => true,
                _ => code == NO_MONEY && booking.kind == Kind::Withdrawal,
            };
            has_cause && found.is_empty()
        }
    };
    world.demand(is_right, ONE_COMMAND, || format!("{sent:?} has the events {found:?}"));
}

/// The store has accepted `first` before `second` was sent.
fn judge_order(world: &World, first: &Sent, second: &Sent, log: &Log) {
    // A command that an erasure has cancelled can still call its function, without an effect.
    let runs = if may_be_erased(world, first) { Vec::new() } else { world.ledger().runs.clone() };
    let [earlier, later] = [first, second].map(|sent| sent.booking.number);
    for (what, order) in [("run", runs), ("event", numbers(log, first.booking.account))] {
        let [one, other] = [earlier, later].map(|number| order.iter().position(|it| *it == number));
        world.demand(one.zip(other).is_none_or(|(one, other)| one < other), ORDER, || {
            format!("the {what} of {second:?} precedes that of {first:?}")
        });
    }
    let [one, other] = [earlier, later].map(|number| &world.plan.commands[number]);
    if matches!(second.answer, Some(Ok(_))) && other.at < one.at + Duration::from_millis(400) {
        let code = first.answer.as_ref().and_then(|answer| answer.as_ref().err());
        note_if(one.kept == Some(Fate::IsRetried), AFTER_RETRY);
        note_if(one.kept == Some(Fate::Breaks) && code.is_none(), AFTER_REDRIVE);
        note_if(code.is_some_and(|code| code == FROZEN), AFTER_DEATH);
        note_if(code.is_some_and(|code| code == "cancelled"), AFTER_CANCELLATION);
        let has_other_type = first.booking.kind != second.booking.kind;
        note_if(one.sender != other.sender && has_other_type, OTHER_SENDER);
    }
}

/// Each event names its command, and an erased one has left no origin.
async fn judge_origins(world: &World, log: &Log) {
    let store = world.site.store();
    for (booking, event) in log {
        let origin = Origin::read(store, event).await.expect("a store").unwrap_or_default();
        let command = match booking.kind {
            Kind::Deposit => "deposit",
            Kind::Withdrawal => "withdraw",
            Kind::Refund => "refund",
        };
        let is_right = origin.metadata == booking.number
            && origin.message_type.as_deref() == Some(command)
            && origin.causation_id == Some(id_of(*booking))
            && origin.correlation_id.is_some();
        note(ORIGIN);
        world.demand(is_right, ORIGIN, || format!("{booking:?} has {origin:?}"));
    }
}

/// The old version has stopped, so its rows lag. An erasure must delete them anyway.
async fn judge_retired_rows(world: &World, log: &Log) {
    let view = View::<Value>::new("statements.v1", world.site.store());
    for account in 0..ACCOUNTS {
        let Some(stored) = view.get(&account.to_string()).await.expect("a row") else { continue };
        let row: Vec<usize> = serde_json::from_value(stored["row"].clone()).expect("a statement");
        let expected = numbers(log, account);
        world.demand(expected.starts_with(&row), DERIVED_DATA, || {
            format!("the old row of {account} is {row:?}, but its events are {expected:?}")
        });
    }
}

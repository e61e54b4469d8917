//! The checks, under the names of the manual.
//!
//! One fault is exempt, because a projection with its own handler has no means against it: see [`may_keep_erased`].

use std::collections::BTreeSet;

use postrider::{prelude::*, service::ProblemKind, store::EventQuery};
use postrider_testkit::simulation::Fault;

use super::{
    account::{Booking, INLINE_VIEW, Kind, Row},
    callers::{ask, send},
    plan::{ACCOUNTS, Kinds, Source, Way},
    service::Read,
    world::{Ledger, Sent, World, overlap},
};
use crate::{
    applied::{note, note_if},
    plan::SECOND,
};

pub(super) const DERIVED_DATA: &str = "derived data";
pub(super) const ONE_COMMAND: &str = "one command";
pub(super) const OWN_COMMAND: &str = "own command";
const BOUNDED_WAIT: &str = "bounded wait";

pub(crate) const NAMES: [&str; 4] = [DERIVED_DATA, ONE_COMMAND, OWN_COMMAND, BOUNDED_WAIT];

pub(super) const BATCH: &str = "a batch has two events of one row";
pub(super) const NEW_TYPE: &str = "a projection handles a type that the old release skips";
pub(super) const REPORTED_REPAIR: &str = "the health advises a rebuild";
const NEW_STATE: &str = "a state has a field that older snapshots lack";
const NEW_ROW: &str = "a row has a field that older rows lack";
const REBUILT_CACHE: &str = "a cached view was rebuilt";
const REBUILT_INLINE: &str = "an inline view was rebuilt for a new field";
const AWAITED_ERASURE: &str = "an erasure has waited for shared rows";
const OWN_INLINE: &str = "a caller reads an inline view";
const OWN_REPORT: &str = "a caller reads a projection";
const OWN_CACHED: &str = "a caller reads a projection through the cache";

/// Each must occur in the fixed seeds.
pub(super) const SITUATIONS: [&str; 15] = [
    DERIVED_DATA,
    ONE_COMMAND,
    OWN_COMMAND,
    BOUNDED_WAIT,
    BATCH,
    NEW_TYPE,
    REPORTED_REPAIR,
    NEW_STATE,
    NEW_ROW,
    REBUILT_CACHE,
    REBUILT_INLINE,
    AWAITED_ERASURE,
    OWN_INLINE,
    OWN_REPORT,
    OWN_CACHED,
];

/// Of calls after the faults.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the stored bookings in their order, each with the version of its account.
async fn log(world: &World) -> Vec<(Booking, u64)> {
    let events = world.site.store().events(&EventQuery::all(10_000)).await.expect("a store");
    events.iter().filter_map(|event| Some((Booking::of(event)?, event.version))).collect()
}

fn fold(log: &[(Booking, u64)], belongs: impl Fn(&Booking) -> bool) -> Vec<usize> {
    log.iter().filter(|(booking, _)| belongs(booking)).map(|(booking, _)| booking.number).collect()
}

async fn stored_row(world: &World, view: &str, key: &str) -> Row {
    View::new(view, world.site.store()).get(key).await.expect("a row").unwrap_or_default()
}

/// Returns how rows, states and cached answers differ from a fresh fold of the events.
pub(super) async fn derived_data(world: &World, post: &Postrider) -> Vec<String> {
    let log = log(world).await;
    note_if(!log.is_empty(), DERIVED_DATA);
    let mut differences = Vec::new();
    for report in 0..world.plan.reports.len() {
        differences.extend(report_differences(world, report, &log).await);
    }
    for account in 0..ACCOUNTS {
        let row = stored_row(world, INLINE_VIEW, &account.to_string()).await;
        let expected = fold(&log, |booking| booking.account == account);
        // The old release writes rows without the field.
        let has_field = row.count.is_some() || world.has_new_state();
        note_if(world.has_new_state() && !expected.is_empty(), REBUILT_INLINE);
        if row.bookings != expected || (has_field && !row.has_right_count()) {
            differences.push(format!("the inline row {account} is {row:?}, not {expected:?}"));
        }
        let state = Way { source: Source::State, is_cached: false };
        for way in world.plan.ways.iter().filter(|way| way.is_cached).chain([&state]) {
            // The instances take turns, and each has its own cache.
            for _ in world.server_releases() {
                differences.extend(answer_difference(world, post, *way, account, &log).await);
            }
        }
    }
    for live in world.ledger().live.values() {
        let problems = live.monitor.health().problems.into_iter();
        let problems = problems.filter(|problem| problem.kind == ProblemKind::Projection);
        differences.extend(problems.map(|problem| format!("a problem stays: {}", problem.message)));
    }
    differences.dedup();
    differences
}

/// The exemption "erasure and projections disagree": shared rows keep an erased event until their next rebuild. They may
/// also lack it, unless the projection has kept up.
fn may_keep_erased(ledger: &Ledger, report: usize, sent: &Sent) -> bool {
    let mut erasures = ledger.erasures_of(sent);
    erasures.any(|erasure| ledger.rebuilds_of(report).all(|span| span.start <= erasure.span.end))
}

/// Returns whether `erase` had to wait until the projection has counted the event.
fn must_keep_erased(ledger: &Ledger, report: usize, sent: &Sent) -> bool {
    let first = ledger.erasures_of(sent).min_by_key(|erasure| erasure.span.start);
    first.is_some_and(|erasure| {
        sent.span.end < erasure.span.start
            && erasure.awaited.contains(&report)
            && ledger.rebuilds_of(report).all(|span| span.end < erasure.span.start)
    })
}

async fn report_differences(world: &World, index: usize, log: &[(Booking, u64)]) -> Vec<String> {
    let report = &world.plan.reports[index];
    let Some(releases) = world.projection_releases() else {
        return vec!["an instance does not start".to_owned()];
    };
    let has_field = report.adds_field && !releases.contains(&false);
    note_if(has_field, NEW_ROW);
    let mut rows = Vec::new();
    for key in (0..ACCOUNTS).map(|account| report.key(account)).collect::<BTreeSet<_>>() {
        rows.push((stored_row(world, &report.name, &key).await, key));
    }
    let ledger = world.ledger();
    let is_shared = report.shared_rows.is_some();
    let is_erased = |number: &usize| log.iter().all(|(booking, _)| booking.number != *number);
    let differences = |kinds: Kinds| {
        let differences = rows.iter().filter_map(|(row, key)| {
            let belongs = |booking: &Booking| report.key(booking.account) == *key;
            let expected = fold(log, |booking| belongs(booking) && kinds.contains(booking.kind));
            let mut found = row.bookings.clone();
            for (number, sent) in ledger.commands.iter().filter(|_| is_shared) {
                if !is_erased(number) || !belongs(&sent.booking) {
                    continue;
                }
                let is_due = report.old_kinds.contains(sent.booking.kind)
                    && must_keep_erased(&ledger, index, sent);
                note_if(is_due, AWAITED_ERASURE);
                match found.iter().position(|kept| kept == number) {
                    Some(at) if may_keep_erased(&ledger, index, sent) => drop(found.remove(at)),
                    None if is_due => {
                        return Some(format!(
                            "{} has never counted the erased {number}",
                            report.name
                        ));
                    }
                    _ => {}
                }
            }
            let lost = expected.iter().filter(|number| !found.contains(number));
            let lost: Vec<_> = lost.map(|number| ledger.commands[number].booking.kind).collect();
            (found != expected || (has_field && !row.has_right_count())).then(|| {
                let name = &report.name;
                format!("the row '{key}' of {name} is {row:?}, not {expected:?}; it lacks {lost:?}")
            })
        });
        differences.collect::<Vec<_>>()
    };
    // After a rollback, the rows have all events of a new type, or none.
    let after_rollback = [
        report.old_kinds,
        Kinds { refunds: report.new_kinds.refunds, ..report.old_kinds },
        Kinds { withdrawals: report.new_kinds.withdrawals, ..report.old_kinds },
    ];
    if !releases.contains(&true)
        && after_rollback.into_iter().any(|kinds| differences(kinds).is_empty())
    {
        return Vec::new();
    }
    differences(report.new_kinds)
}

/// The rows are compared with the events elsewhere, so an answer from a view must only equal its row.
async fn answer_difference(
    world: &World,
    post: &Postrider,
    way: Way,
    account: usize,
    log: &[(Booking, u64)],
) -> Option<String> {
    let plan = &world.plan;
    let answer = Box::pin(ask(world, post, way, account, TIMEOUT)).await;
    let expected = match way.source {
        Source::State => {
            let refunds =
                fold(log, |booking| booking.account == account && booking.kind == Kind::Refund);
            let may_fail = !refunds.is_empty()
                && !plan.old_release_loads_refunds
                && world.server_releases().contains(&false);
            if may_fail && answer.is_err() {
                return None;
            }
            let bookings = fold(log, |booking| booking.account == account);
            let count = answer.as_ref().ok().and_then(|row| row.count).map(|_| bookings.len());
            note_if(count.is_some() && plan.snapshot_interval.is_some(), NEW_STATE);
            Row { bookings, count }
        }
        Source::InlineView => stored_row(world, INLINE_VIEW, &account.to_string()).await,
        Source::Report(index) => {
            note_if(world.ledger().rebuilds_of(index).next().is_some(), REBUILT_CACHE);
            let report = &plan.reports[index];
            stored_row(world, &report.name, &report.key(account)).await
        }
    };
    let is_right = answer.as_ref().is_ok_and(|row| *row == expected);
    (!is_right).then(|| format!("account {account} by {way:?} is {answer:?}, not {expected:?}"))
}

/// Repeats each answered command once more, and compares all replies with the events.
pub(super) async fn one_command(world: &World, post: &Postrider) -> Vec<(&'static str, String)> {
    let mut broken = Vec::new();
    let has_refunds = !world.server_releases().contains(&false);
    let commands = world.ledger().commands.clone();
    for Sent { booking, replies, .. } in commands.into_values() {
        if replies.is_empty() || (booking.kind == Kind::Refund && !has_refunds) {
            continue;
        }
        if let Err(error) = Box::pin(send(world, post, booking, TIMEOUT)).await {
            broken.push((ONE_COMMAND, format!("the repetition of {booking:?} fails: {error}")));
        }
    }
    let log = log(world).await;
    let ledger = world.ledger();
    for sent in ledger.commands.values() {
        let Sent { booking, span, replies } = sent;
        let events = log.iter().filter(|(stored, _)| stored == booking);
        let versions: Vec<_> = events.map(|(_, version)| *version).collect();
        let may_be_erased = ledger.erasures_of(sent).next().is_some();
        let is_erased = ledger.erasures_of(sent).any(|erasure| erasure.span.start > span.end);
        let is_lost = versions.is_empty() && !replies.is_empty() && !may_be_erased;
        let agree = replies.iter().chain(&versions).collect::<BTreeSet<_>>().len() <= 1;
        note_if(replies.len() > 1, ONE_COMMAND);
        if is_lost || !agree || versions.len() > usize::from(!is_erased) {
            let why =
                format!("{booking:?} has the replies {replies:?}, and events at {versions:?}");
            broken.push((ONE_COMMAND, why));
        }
    }
    broken
}

/// Judges the answer to a query that `began` after the reply to the command `number`.
pub(super) fn judge_own_command(
    world: &World,
    number: usize,
    way: Way,
    answer: &Row,
    began: Duration,
) {
    let span = began..world.now();
    let is_deployed = world.is_deployed();
    let mut ledger = world.ledger();
    let sent = &ledger.commands[&number];
    if ledger.erasures_of(sent).next().is_some() {
        return;
    }
    match way.source {
        Source::State => {}
        Source::InlineView => note(OWN_INLINE),
        Source::Report(index) => {
            // A release without the type may skip the event. The check of derived data demands a problem for that.
            let follows_deploy =
                is_deployed && ledger.live.values().all(|live| live.since <= sent.span.start);
            let report = &world.plan.reports[index];
            let kinds = if follows_deploy { report.new_kinds } else { report.old_kinds };
            if !kinds.contains(sent.booking.kind)
                || ledger.rebuilds_of(index).any(|rebuild| overlap(rebuild, &span))
            {
                return;
            }
            note(if way.is_cached { OWN_CACHED } else { OWN_REPORT });
        }
    }
    note(OWN_COMMAND);
    if !answer.bookings.contains(&number) {
        let why = format!("{:?} is not in {answer:?}, read by {way:?} in {span:?}", sent.booking);
        ledger.broken.push((OWN_COMMAND, why));
    }
}

/// Judges the handler of a query that `began` earlier, and ends now.
pub(super) fn judge_wait(world: &World, read: &Read, began: Duration) {
    let now = world.now();
    // The deadline is a time on the clocks of two processes. It does not end a call of the store.
    let since_sending = read.deadline.saturating_sub(30 * SECOND)..now;
    if world.has_fault(&[Fault::WrongClock], &since_sending)
        || world.has_fault(&[Fault::StoreOutage], &(began..now))
    {
        return;
    }
    note_if(now >= read.deadline && now > began + SECOND, BOUNDED_WAIT);
    if now > read.deadline.max(began) + SECOND {
        let why = format!("a query by {:?} ends at {now:?}, not at {:?}", read.way, read.deadline);
        world.ledger().broken.push((BOUNDED_WAIT, why));
    }
}

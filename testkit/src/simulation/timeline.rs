//! Records the events of a run, and formats them as text.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, Envelope, Escaped, Settlement};
use postrider_patterns::{Changes, Codec};
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{moments, sagas::Turn};
use crate::{hooks::Call, lock};

const MAX_PAYLOAD_CHARS: usize = 60;

/// Of the entries at one instant.
const MAX_AT_ONCE: usize = 200_000;

/// Of a short timeline.
const MAX_LINES: usize = 150;
const MAX_REPEATS: usize = 3;
const LOG_TIME: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Timeline {
    start: Instant,
    /// Whether it has the calls of the store, which are most of the entries.
    is_detailed: bool,
    is_closed: AtomicBool,
    entries: Mutex<Vec<Entry>>,
    /// Cancelled if work goes round in a circle, so that virtual time stands still.
    pub(super) stuck: CancellationToken,
}

#[derive(Debug, PartialEq)]
struct Entry {
    at: Duration,
    who: String,
    what: What,
}

#[derive(Debug, PartialEq)]
enum What {
    Fault(String),
    Note(String),
    /// That of a process.
    Start {
        is_new_release: bool,
    },
    Log(String),
    Message(Step, Arc<Envelope>),
    Commit(Box<Changes>),
    /// One of sqlx.
    #[cfg_attr(not(feature = "sqlx09-sqlite"), allow(dead_code))]
    Transaction,
    /// Any other call of the store: its method, its kind of items, and the number of rows.
    Call(&'static str, String, usize),
}

/// What a process does with a message.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Sends,
    Loses,
    Receives { queue: Arc<str>, attempt: u32 },
    Settles(Settlement),
}

impl Timeline {
    pub(super) fn new(is_detailed: bool) -> Self {
        let start = Env::system().now();
        Self {
            start,
            is_detailed,
            is_closed: AtomicBool::new(false),
            entries: Mutex::default(),
            stuck: CancellationToken::new(),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn push(&self, who: &str, what: What) {
        if !self.is_closed.load(Ordering::Relaxed) {
            let (mut entries, at) = (lock(&self.entries), self.elapsed());
            entries.push(Entry { at, who: who.to_owned(), what });
            if entries.len().checked_sub(MAX_AT_ONCE).is_some_and(|index| entries[index].at == at) {
                self.stuck.cancel();
            }
        }
    }

    pub(super) fn fault(&self, who: &str, text: String) {
        self.push(who, What::Fault(text));
    }

    pub(super) fn note(&self, who: &str, text: String) {
        self.push(who, What::Note(text));
    }

    pub(super) fn note_start(&self, who: &str, is_new_release: bool) {
        self.push(who, What::Start { is_new_release });
    }

    pub(super) fn log(&self, text: String) {
        self.push("", What::Log(text));
    }

    pub(super) fn message(&self, who: &str, step: Step, envelope: &Arc<Envelope>) {
        self.push(who, What::Message(step, Arc::clone(envelope)));
    }

    #[cfg(feature = "sqlx09-sqlite")]
    pub(super) fn transaction(&self, who: &str) {
        self.push(who, What::Transaction);
    }

    pub(super) fn call(&self, who: &str, call: Call<'_>, rows: usize) {
        match call.changes {
            _ if !self.is_detailed => {}
            Some(changes) => self.push(who, What::Commit(Box::new(changes.clone()))),
            None => self.push(who, What::Call(call.method, call.kind.to_owned(), rows)),
        }
    }

    /// Describes the first entry in which two runs differ.
    pub(super) fn difference(&self, other: &Self) -> Option<String> {
        let (own, other) = (lock(&self.entries), lock(&other.entries));
        // Some warnings are logged once in the life of the process.
        let [mut own, mut other] =
            [&own, &other].map(|all| all.iter().filter(|it| !matches!(it.what, What::Log(_))));
        loop {
            match (own.next(), other.next()) {
                (None, None) => return None,
                (first, second) if first == second => {}
                (first, second) => {
                    return Some(format!(
                        "the seed does not repeat; the first run has\n  {first:?}\nand the second\n  {second:?}"
                    ));
                }
            }
        }
    }

    /// Returns a line for each entry that [`difference`](Self::difference) compares, with a hash of its contents.
    pub(super) fn fingerprints(&self) -> Vec<String> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let line = |Entry { at, who, what }: &Entry| {
            let summary = match what {
                What::Log(_) => return None,
                What::Call(method, kind, rows) => {
                    return Some(format!("{at:?} {who} {method} {kind} {rows}"));
                }
                What::Commit(changes) => describe_commit(changes, true),
                What::Message(step, _) => format!("{step:?}"),
                What::Fault(_) | What::Note(_) | What::Start { .. } | What::Transaction => {
                    String::new()
                }
            };
            Some(format!("{at:?} {who} {summary} {:x}", hasher.hash_one(format!("{what:?}"))))
        };
        lock(&self.entries).iter().filter_map(line).collect()
    }

    /// Unless it `is_whole`, it has only the messages and sagas whose IDs `failure` names, or else those that took no usual
    /// course.
    pub(super) fn text(&self, failure: &str, is_whole: bool) -> String {
        let entries = lock(&self.entries);
        let named: BTreeSet<_> = messages(&entries).map(|it| it.0).collect();
        let named: BTreeSet<_> = named.into_iter().filter(|id| failure.contains(id)).collect();
        let shown = if named.is_empty() { unusual(&entries) } else { named };
        let sagas = Sagas::shown(&entries, failure);
        let mut running = Sagas::default();
        let is_shown =
            |it: &&Entry| matches!(&it.what, What::Message(_, it) if shown.contains(id_of(it)));
        let times: Vec<_> = entries.iter().filter(is_shown).map(|it| it.at).collect();
        // A log names no message, but one about these comes just before their next step.
        let is_related = |at: &Duration| {
            times.is_empty()
                || times
                    .get(times.partition_point(|it| it < at))
                    .is_some_and(|next| *next <= *at + LOG_TIME)
        };
        let (mut numbers, mut lines) = (BTreeMap::new(), Vec::new());
        let (mut held, mut repeats) = (Held::default(), BTreeMap::new());
        for entry @ Entry { at, who, what } in entries.iter() {
            held.follow(entry);
            let turns = running.follow(entry);
            for (id, turn) in turns.iter().filter(|(id, _)| is_whole || sagas.contains(id)) {
                let (seconds, id) = (at.as_secs_f64(), Escaped(id));
                lines.push(format!("{seconds:8.3}  {who:<10} saga '{id}' {}", turn.describe()));
            }
            let has_shown_work = || {
                held.by(who).any(|id| shown.contains(id))
                    || running.of(who).any(|id| sagas.contains(id))
            };
            let text = match what {
                What::Fault(text) => format!("{text}   <- fault"),
                What::Log(_) if !is_whole && !is_related(at) => continue,
                What::Note(text) | What::Log(text) => text.clone(),
                What::Start { is_new_release: true } => "starts as the new release".to_owned(),
                What::Start { is_new_release: false } => "starts".to_owned(),
                What::Message(step, envelope) => {
                    let (id, next) = (id_of(envelope), numbers.len() + 1);
                    if !is_whole && !shown.contains(id) {
                        continue;
                    }
                    describe(step, envelope, *numbers.entry(id).or_insert(next))
                }
                What::Commit(changes)
                    if is_whole || (moments::of_changes(changes).is_some() && has_shown_work()) =>
                {
                    describe_commit(changes, is_whole)
                }
                What::Transaction if is_whole || has_shown_work() => {
                    "commits a transaction".to_owned()
                }
                What::Commit(_) | What::Transaction | What::Call(..) => continue,
            };
            let count = repeats.entry((who, text.clone())).or_insert(0);
            let is_essential = matches!(
                what,
                What::Fault(_) | What::Note(_) | What::Start { .. } | What::Transaction
            );
            *count += usize::from(!is_whole && !is_essential);
            if *count <= MAX_REPEATS {
                let more = if *count == MAX_REPEATS { " (not shown again)" } else { "" };
                lines.push(format!("{:8.3}  {who:<10} {text}{more}", at.as_secs_f64()));
            }
        }
        if !is_whole && lines.len() > MAX_LINES {
            let more = lines.split_off(MAX_LINES).len();
            lines.push(format!("and {more} more lines"));
        }
        lines.join("\n")
    }
}

fn id_of(envelope: &Envelope) -> &str {
    let message = &envelope.message;
    message.message_id.as_deref().or(message.correlation_id.as_deref()).unwrap_or_default()
}

fn messages(entries: &[Entry]) -> impl Iterator<Item = (&str, &Step)> {
    entries.iter().filter_map(|entry| match &entry.what {
        What::Message(step, it) if !id_of(it).is_empty() => Some((id_of(it), step)),
        _ => None,
    })
}

/// The messages that each process has received and not settled.
#[derive(Default)]
struct Held<'a>(BTreeMap<&'a str, BTreeSet<&'a str>>);

impl<'a> Held<'a> {
    fn follow(&mut self, entry: &'a Entry) {
        let What::Message(step, envelope) = &entry.what else { return };
        let ids = self.0.entry(&entry.who).or_default();
        match step {
            Step::Receives { .. } => ids.extend(Some(id_of(envelope)).filter(|id| !id.is_empty())),
            Step::Settles(_) => drop(ids.remove(id_of(envelope))),
            Step::Sends | Step::Loses => {}
        }
    }

    fn by(&self, who: &str) -> impl Iterator<Item = &'a str> {
        self.0.get(who).into_iter().flatten().copied()
    }
}

/// The unfinished sagas, each with the process that has committed its last turn.
#[derive(Default)]
struct Sagas<'a> {
    owners: BTreeMap<&'a str, &'a str>,
    /// By the names of their journals.
    ids: BTreeMap<&'a str, &'a str>,
}

impl<'a> Sagas<'a> {
    /// Returns the sagas that `failure` names, or else those that a process ran at its fault.
    fn shown(entries: &'a [Entry], failure: &str) -> BTreeSet<&'a str> {
        let (mut sagas, mut struck) = (Self::default(), BTreeSet::new());
        for entry in entries {
            if matches!(entry.what, What::Fault(_)) {
                struck.extend(sagas.of(&entry.who));
            }
            sagas.follow(entry);
        }
        let is_word = |it: char| it.is_alphanumeric() || "-_/".contains(it);
        // The rest is the place of the panic, whose numbers are no IDs.
        let text = failure.rsplit_once("\nat ").map_or(failure, |it| it.0);
        let words: BTreeSet<_> = text.split(|it| !is_word(it)).collect();
        let mut named: BTreeSet<_> =
            sagas.ids.into_values().filter(|id| words.contains(id)).collect();
        if named.is_empty() {
            named = struck;
        }
        named
    }

    /// Returns the turns of an entry, with the IDs of their sagas.
    fn follow(&mut self, entry: &'a Entry) -> Vec<(&'a str, Turn<'a>)> {
        if matches!(entry.what, What::Start { .. }) {
            // The new process has none of the earlier one's.
            self.owners.retain(|_, owner| *owner != entry.who);
        }
        let What::Commit(changes) = &entry.what else { return Vec::new() };
        let follow = |turn: Turn<'a>| {
            let id =
                *self.ids.entry(turn.journal).or_insert(turn.saga_id().unwrap_or(turn.journal));
            match turn.has_ended() {
                true => self.owners.remove(id),
                false => self.owners.insert(id, &entry.who),
            };
            (id, turn)
        };
        Turn::all_in(changes).map(follow).collect()
    }

    fn of(&self, who: &str) -> impl Iterator<Item = &'a str> {
        self.owners.iter().filter(move |(_, owner)| **owner == who).map(|(id, _)| *id)
    }
}

/// Returns the messages that were lost, that a process held at its fault, or that a queue has delivered twice or without an
/// acknowledgement.
fn unusual(entries: &[Entry]) -> BTreeSet<&str> {
    let (mut unusual, mut received, mut held) = (BTreeSet::new(), BTreeSet::new(), Held::default());
    for entry in entries {
        held.follow(entry);
        if matches!(entry.what, What::Fault(_)) {
            unusual.extend(held.by(&entry.who));
        }
    }
    for (id, step) in messages(entries) {
        let is_usual = match step {
            Step::Sends | Step::Settles(Settlement::Ack) => true,
            Step::Receives { queue, .. } => received.insert((id, queue)),
            Step::Loses | Step::Settles(_) => false,
        };
        unusual.extend((!is_usual).then_some(id));
    }
    unusual
}

fn describe(step: &Step, envelope: &Envelope, number: usize) -> String {
    let Envelope { address, message, delay, .. } = envelope;
    let name =
        format!("#{number} {}", Escaped(message.message_type.as_deref().unwrap_or("message")));
    match step {
        Step::Sends if delay.is_zero() => {
            format!("sends {name} {} to {address}", payload(envelope))
        }
        Step::Sends => format!("sends {name} {} to {address} in {delay:.1?}", payload(envelope)),
        Step::Loses => format!("loses {name} {}", payload(envelope)),
        Step::Receives { queue, attempt: 1 } => format!("receives {name} from '{queue}'"),
        Step::Receives { queue, attempt } => {
            format!("receives {name} from '{queue}', attempt {attempt}")
        }
        Step::Settles(Settlement::Ack) => format!("acknowledges {name}"),
        Step::Settles(Settlement::Retry { after }) => format!("retries {name} in {after:.1?}"),
        Step::Settles(Settlement::Reject { .. }) => format!("rejects {name}"),
        Step::Settles(_) => format!("returns {name}"),
    }
}

fn payload(Envelope { message, .. }: &Envelope) -> String {
    let Ok(body) = Codec::decode::<Value>(message.content_type.as_deref(), &message.body) else {
        return format!("({} bytes)", message.body.len());
    };
    let payload = body.get("params").or(body.get("data")).unwrap_or(&body);
    payload.to_string().chars().take(MAX_PAYLOAD_CHARS).collect()
}

fn describe_commit(changes: &Changes, is_whole: bool) -> String {
    let mut text = "commits".to_owned();
    for item in changes.items.iter().filter(|it| is_whole || moments::is_of_user(it)) {
        let sign = if item.data.is_some() { '+' } else { '-' };
        let _ = write!(text, " {sign}{}/{}", Escaped(&item.kind), Escaped(&item.key));
    }
    for append in &changes.appends {
        let _ = write!(text, " entry {} of {}", append.number, Escaped(&append.journal));
    }
    for (count, what) in [
        (changes.events.len(), "events"),
        (changes.messages.len(), "messages for the outbox"),
        (changes.published.len(), "published messages"),
    ] {
        if count > 0 {
            let _ = write!(text, " {count} {what}");
        }
    }
    text
}

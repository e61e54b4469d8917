//! The commands `list`, `groups` and `show`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal},
};

use postrider::{
    DeadLetters,
    codec::ReadableBody,
    dead_letters::{Cause, Coverage, DeadLetterFilter, DeadMessage, Found},
};
use serde_json::json;

use super::{Output, filter::Filter};
use crate::{
    Result,
    operate::output::{self, printable, short, table},
};

const MAX_GROUPS: usize = 10_000;

fn cut_short(coverage: Coverage) -> Option<String> {
    (!coverage.is_complete()).then(|| coverage.to_string())
}

fn time(dead: &DeadMessage) -> String {
    dead.dead_lettered_at().map(|at| at.format("%Y-%m-%d %H:%M:%S").to_string()).unwrap_or_default()
}

pub(super) async fn list(
    letters: &DeadLetters,
    filter: Filter,
    max: usize,
    json: bool,
) -> Result<Output> {
    let (wanted, filter) = (filter.containing.clone().unwrap_or_default(), filter.build());
    let (mut matches, mut rows, mut whole) = (0, Vec::new(), Vec::new());
    let visit = |dead: &DeadMessage| {
        if !filter.matches(dead) {
            return false;
        }
        matches += 1;
        if matches <= max && json {
            whole.push(dead.clone());
        } else if matches <= max {
            let Cause { reason, message_type, .. } = dead.cause();
            let error = dead.error().map(short).unwrap_or_default();
            rows.push([dead.id(), message_type, time(dead), reason, error, dead.preview(&wanted)]);
        }
        // One further match shows that the list is not all.
        matches > max
    };
    let coverage = letters.search_until(visit).await?;
    let mut text = match json {
        true => output::json(&whole.iter().map(DeadMessage::annotated).collect::<Vec<_>>())?,
        false => table(["ID", "TYPE", "TIME (UTC)", "REASON", "ERROR", "BODY"], rows),
    };
    if matches > max {
        let bound = if coverage.unneeded > 0 { "at most " } else { "" };
        let total = matches as u64 + coverage.unneeded;
        let more = format!("These are {max} of {bound}{total}. For all, add: --max {total}\n");
        if json { eprint!("{more}") } else { text += &more }
    }
    Ok((text, cut_short(coverage)))
}

pub(super) async fn groups(
    letters: &DeadLetters,
    filter: &DeadLetterFilter,
    json: bool,
) -> Result<Output> {
    let (mut counts, mut ungrouped) = (BTreeMap::<Cause, u64>::new(), 0);
    let visit = |dead: &DeadMessage| {
        if !filter.matches(dead) {
            return;
        }
        let cause = dead.cause();
        if counts.len() < MAX_GROUPS || counts.contains_key(&cause) {
            *counts.entry(cause).or_default() += 1;
        } else {
            ungrouped += 1;
        }
    };
    let coverage = letters.search(visit).await?;
    let mut groups = Vec::from_iter(counts);
    groups.sort_by_key(|(_, count)| Reverse(*count));
    let text = if json {
        let object = |(cause, count): &(Cause, u64)| {
            json!({"group": cause.id(), "count": count, "type": cause.message_type, "reason": cause.reason,
                "error": cause.error})
        };
        output::json(&groups.iter().map(object).collect::<Vec<_>>())?
    } else {
        let row = |(cause, count): (Cause, u64)| {
            [cause.id(), count.to_string(), cause.message_type, cause.reason, short(&cause.error)]
        };
        table(["GROUP", "COUNT", "TYPE", "REASON", "ERROR"], groups.into_iter().map(row))
    };
    let more = (ungrouped > 0).then(|| {
        format!(
            "{ungrouped} dead letters are in further groups; select fewer with --code or --type"
        )
    });
    Ok((text, cut_short(coverage).or(more)))
}

/// Returns the dead letter that was found for an ID, and advice if different ones share that ID.
pub(super) fn one_of(
    found: Option<Found>,
    letters: &DeadLetters,
    id: &str,
) -> Result<(DeadMessage, Option<String>)> {
    let Found { first, fingerprints, .. } = found.ok_or_else(|| {
        format!("there is no dead letter with the ID '{id}' in {}", letters.queue())
    })?;
    let different = BTreeSet::from_iter(fingerprints);
    let others = (different.len() > 1).then(|| {
        let some: Vec<_> = different.iter().take(10).map(ToString::to_string).collect();
        let (count, some) = (different.len(), some.join(", "));
        format!("{count} dead letters have the ID '{id}'; use one of these as the ID: {some}")
    });
    Ok((first, others))
}

pub(super) async fn show(
    letters: &DeadLetters,
    id: &str,
    body: bool,
    json: bool,
) -> Result<String> {
    let found = letters.find_first(&DeadLetterFilter::all(), id).await?;
    let (dead, others) = one_of(found, letters, id)?;
    if let Some(others) = others {
        eprintln!("warning: {}", printable(&others));
    }
    if body {
        body_text(&dead.readable_body())
    } else if json || !io::stdout().is_terminal() {
        output::json(&dead.annotated())
    } else {
        describe(&dead)
    }
}

fn body_text(body: &ReadableBody) -> Result<String> {
    match body {
        ReadableBody::Json(_) => output::json(body),
        _ => Ok(body.as_str().lines().map(|line| printable(line) + "\n").collect()),
    }
}

fn describe(dead: &DeadMessage) -> Result<String> {
    let Cause { reason, message_type, .. } = dead.cause();
    let text = |text: Option<&str>| text.unwrap_or_default().to_owned();
    let facts = [
        ("id", dead.id()),
        ("type", message_type),
        ("key", text(dead.message().key.as_deref())),
        ("time UTC", time(dead)),
        ("reason", reason),
        ("error", text(dead.error())),
        ("attempts", dead.attempts().map(|count| count.to_string()).unwrap_or_default()),
        ("trace", text(dead.trace_id())),
        ("content", text(dead.message().content_type.as_deref())),
    ];
    let facts = facts.iter().filter(|(_, value)| !value.is_empty());
    let facts: String =
        facts.map(|(name, value)| format!("{name:10}{}\n", printable(value))).collect();
    let headers = dead.readable_headers().map(|(name, value)| [name.to_owned(), short(&value)]);
    let (headers, body) = (table(["HEADER", "VALUE"], headers), dead.readable_body());
    Ok(format!("{facts}\n{headers}\nBODY ({})\n{}", body.format(), body_text(&body)?))
}

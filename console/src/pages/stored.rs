//! What the pages about the store share.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::{Error, Result};
use postrider_patterns::{
    codec::ReadableBody,
    operations::{ChangeLog, ChangeRecord, explain, future_time, past_time},
    store::{MANY, is_cursor},
};
use tokio::time::timeout;

use crate::{app::App, format, page::Failure};

/// The number of rows of a page.
pub(super) const ROWS: usize = 50;

/// The stores wait much longer for a database that does not answer.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) const MAX_BODY_CHARS: usize = 20_000;

/// Reads from the store, and explains why that has failed.
pub(super) async fn read<T>(reading: impl Future<Output = Result<T>>) -> Result<T, Failure> {
    let cause = match timeout(TIMEOUT, reading).await {
        Ok(Err(error)) if error.is_retryable() => explain(&error),
        Ok(result) => return Ok(result?),
        Err(_elapsed) => format!("no answer within {}", format::duration(TIMEOUT)),
    };
    Err(Failure::unavailable(format!(
        "The store is unavailable: {cause}. Check that the database is running and has free disk space."
    )))
}

/// Returns the changes of a saga or a task since its start, the newest first.
pub(super) async fn changes_of(
    app: &App,
    group: &str,
    id: &str,
    since: DateTime<Utc>,
) -> Result<Vec<ChangeRecord>, Failure> {
    read(ChangeLog::new(&app.store()?).of_work(group, id, since, ROWS)).await
}

/// Returns a field of a search, unless it is empty.
pub(super) fn given(field: &str) -> Option<String> {
    Some(field.trim().to_owned()).filter(|it| !it.is_empty())
}

/// Reads a time or an age, unless the field is empty.
pub(super) fn past(app: &App, field: &str) -> Result<Option<DateTime<Utc>>, Failure> {
    given(field)
        .map(|it| past_time(&it, app.now()).map_err(|error| no_time(&it, &error)))
        .transpose()
}

/// Reads a time or a delay, unless the field is empty.
pub(super) fn future(app: &App, field: &str) -> Result<Option<DateTime<Utc>>, Failure> {
    given(field)
        .map(|it| future_time(&it, app.now()).map_err(|error| no_time(&it, &error)))
        .transpose()
}

fn no_time(text: &str, error: &Error) -> Failure {
    Failure::invalid(format!("“{text}” is no time: {}.", error.message()))
}

/// Describes the conditions of a selection. A status alone is marked as unfiltered.
pub(super) fn conditions(
    status: String,
    texts: &[(&'static str, Option<&str>)],
    times: &[(&'static str, Option<DateTime<Utc>>)],
    now: DateTime<Utc>,
) -> Vec<(&'static str, String)> {
    let describe =
        |time: DateTime<Utc>| format!("{} ({})", format::time(time), format::ago(time, now));
    let mut facts = vec![("Status", status)];
    facts.extend(texts.iter().filter_map(|&(label, text)| Some((label, text?.to_owned()))));
    facts.extend(times.iter().filter_map(|&(label, time)| Some((label, describe(time?)))));
    if facts.len() == 1 {
        facts.push(("Other filters", "none".to_owned()));
    }
    facts
}

/// Returns the beginning of a body, as JSON if possible.
pub(super) fn body(content_type: Option<&str>, body: &[u8]) -> String {
    format::short_json(ReadableBody::new(content_type, body).as_str(), MAX_BODY_CHARS)
}

/// Returns the link to the sagas or the tasks with a tag.
pub(super) fn tag_link(path: &str, tag: &str) -> String {
    format::link(path, &[("tag", tag)])
}

/// Whether a list begins with the newest. A link with an ID as `after` keeps the order of IDs.
pub(super) fn is_newest_first(after: &str) -> bool {
    after.is_empty() || is_cursor(after)
}

/// Writes a count that may have ended above [`MANY`].
pub(super) fn up_to_many(number: u64) -> String {
    if number > MANY { format!("more than {}", format::count(MANY)) } else { format::count(number) }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_store_that_does_not_answer_is_reported() {
        let failure = read(pending::<Result<()>>()).await.unwrap_err();
        assert_eq!(failure.status, 503);
        assert!(failure.text.contains("no answer within 4 s"), "{failure}");
    }
}

//! The command `changes`.

use std::sync::Arc;

use clap::Args;
use postrider::{
    Store,
    operations::{ChangeLog, ChangeRecord},
};
use serde_json::{Value, json};

use super::{
    bulk::{Time, parse_past},
    connection::StoreOption,
    output::{self, short, table},
};
use crate::Result;

/// For a saga or a task.
const MAX_SHOWN: usize = 100;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    /// Only changes of this saga, task, message, queue, schedule or service
    #[arg(long, allow_hyphen_values = true)]
    subject: Option<String>,
    /// Only changes before this time, or older than an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    before: Option<Time>,
    /// Maximum number of changes
    #[arg(long, default_value_t = 100)]
    max: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(
    Arguments { store, subject, before, max, json }: Arguments,
) -> Result<String> {
    let changes =
        ChangeLog::new(&store.open().await?).latest(subject.as_deref(), before, max).await?;
    if json { output::json(&to_json(&changes)) } else { Ok(to_table(&changes)) }
}

/// Returns the changes of a saga or a task by commands of this `group`, since its start.
pub(super) async fn of(
    store: &Arc<dyn Store>,
    group: &str,
    id: &str,
    since: Time,
) -> Result<Vec<ChangeRecord>> {
    Ok(ChangeLog::new(store).of_work(group, id, since, MAX_SHOWN).await?)
}

pub(super) fn to_table(changes: &[ChangeRecord]) -> String {
    let row = |it: &ChangeRecord| {
        let outcome = match &it.outcome {
            Some(Ok(text)) => short(text),
            Some(Err(error)) => short(&format!("failed: {error}")),
            None => "running, or killed".to_owned(),
        };
        [
            it.at.format("%F %T").to_string(),
            it.who.clone(),
            short(&it.what),
            short(it.why.as_deref().unwrap_or_default()),
            outcome,
        ]
    };
    table(["CHANGED (UTC)", "WHO", "WHAT", "WHY", "OUTCOME"], changes.iter().map(row))
}

pub(super) fn to_json(changes: &[ChangeRecord]) -> Value {
    let object = |it: &ChangeRecord| {
        json!({
            "at": it.at,
            "who": it.who,
            "what": it.what,
            "why": it.why,
            "subjects": it.subjects,
            "succeeded": it.outcome.as_ref().map(std::result::Result::is_ok),
            "outcome": it.outcome.as_ref().map(|(Ok(text) | Err(text))| text),
        })
    };
    changes.iter().map(object).collect()
}

//! The options that select stored tasks.

use clap::Args;
use postrider::{StoredStatus, operations::explain, work_queue::TaskQuery};

use crate::operate::bulk::{Time, parse_future, parse_past};

#[derive(Args, Default, PartialEq)]
pub(super) struct Conditions {
    /// queued, running, retrying, done, failed, cancelled or duplicate
    #[arg(long, value_parser = parse_status)]
    status: Option<StoredStatus>,
    /// Name of the queue, with its prefix
    #[arg(long)]
    queue: Option<String>,
    /// Only those with this text in their ID, tag, error, headers or the first KiB of their body. A number must match completely
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    containing: Option<String>,
    /// Type of the tasks
    #[arg(long = "type", value_name = "TYPE")]
    task_type: Option<String>,
    /// Only those with this tag. That of a kept command names its entity, such as account/7
    #[arg(long, allow_hyphen_values = true)]
    tag: Option<String>,
    /// Only those whose latest error has this code, such as UNDECODABLE
    #[arg(long, alias = "error")]
    code: Option<String>,
    /// Only those that have last changed since this time, or within an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    since: Option<Time>,
    /// As --since, but before this time
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    before: Option<Time>,
    /// Only those with a known next run before this time, or within a delay such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse_future)]
    due_before: Option<Time>,
    /// As --due-before, but at this time or later
    #[arg(long, value_name = "TIME", value_parser = parse_future)]
    due_after: Option<Time>,
}

fn parse_status(text: &str) -> Result<StoredStatus, String> {
    text.parse().map_err(|error| explain(&error))
}

impl Conditions {
    pub(super) fn query(self) -> TaskQuery {
        let mut query = TaskQuery::default();
        query.status = self.status;
        query.queue = self.queue;
        query.text = self.containing;
        query.task_type = self.task_type;
        query.tag = self.tag;
        query.error_code = self.code;
        query.since = self.since;
        query.before = self.before;
        query.due_before = self.due_before;
        query.due_after = self.due_after;
        query
    }

    /// An empty text, as from a variable that is not set, is no condition.
    pub(super) fn is_empty(&self) -> bool {
        *self
            == Self {
                containing: self.containing.clone().filter(String::is_empty),
                ..Self::default()
            }
    }
}

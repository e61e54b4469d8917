//! What a repair of tasks would do that its operator may not mean.

use chrono::{DateTime, Utc};

const MAX_FIELDS: usize = 20;

/// The result of [`TaskSelection::preview`](super::TaskSelection::preview).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskRepairPreview {
    /// The number of tasks that would run earlier than planned.
    pub earlier: u64,
    /// The latest planned time of those tasks.
    pub latest_run_at: Option<DateTime<Utc>>,
    /// The number of waiting tasks that would get a new time, and whose planned time is unknown.
    pub unknown_next_run: u64,
    /// The number of tasks whose payloads would lose fields.
    pub dropping: u64,
    /// The first 20 [paths](crate::TaskInfo::dropped_fields) of those fields. They can contain the keys of maps in a payload.
    pub dropped_fields: Vec<String>,
    /// The number of tasks whose payloads cannot be compared with the new one.
    pub not_compared: u64,
    has_more_fields: bool,
}

impl TaskRepairPreview {
    /// Returns a sentence for each count that is not 0, as text for people.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(time) = self.latest_run_at {
            warnings.push(format!(
                "{} would run earlier than planned; the last is due at {} UTC",
                tasks(self.earlier),
                time.format("%F %T")
            ));
        }
        if self.unknown_next_run > 0 {
            warnings.push(format!("the next run of {} is unknown", tasks(self.unknown_next_run)));
        }
        if self.dropping > 0 {
            let more = if self.has_more_fields { ", …" } else { "" };
            let fields = self.dropped_fields.join(", ");
            warnings.push(format!("{} would lose fields: {fields}{more}", tasks(self.dropping)));
        }
        if self.not_compared > 0 {
            warnings.push(format!(
                "cannot compare with the old payload of {}, because the store does not have all of it as JSON",
                tasks(self.not_compared)
            ));
        }
        warnings
    }

    pub(super) fn add_earlier(&mut self, planned: DateTime<Utc>) {
        self.earlier += 1;
        self.latest_run_at = self.latest_run_at.max(Some(planned));
    }

    pub(super) fn add_comparison(&mut self, dropped: Option<Vec<String>>) {
        let Some(dropped) = dropped else {
            self.not_compared += 1;
            return;
        };
        self.dropping += u64::from(!dropped.is_empty());
        for path in dropped {
            if self.dropped_fields.contains(&path) {
                continue;
            }
            if self.dropped_fields.len() == MAX_FIELDS {
                self.has_more_fields = true;
                return;
            }
            self.dropped_fields.push(path);
        }
    }
}

fn tasks(count: u64) -> String {
    format!("{count} {}", if count == 1 { "task" } else { "tasks" })
}

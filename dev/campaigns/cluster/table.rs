//! Formats reports as Markdown tables.

use std::{cell::RefCell, time::Duration};

use crate::cluster::{
    checker::{InstanceRow, PatternRow, Report},
    record::Pattern,
};

/// A scenario with a report for each protocol.
pub(crate) type Column = (&'static str, Vec<Report>);

fn seconds(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64())
}

/// Lists the seconds without a result for each pattern, then the times of the instances, then the totals.
pub(crate) fn format(columns: &[Column], schemes: &[String]) -> String {
    let lines = RefCell::new(Vec::new());
    let line = |name: &str, cells: Vec<String>| {
        let cells: Vec<_> = cells.iter().map(|cell| format!("{cell:>15}")).collect();
        lines.borrow_mut().push(format!("| {name:<28} | {} |\n", cells.join(" | ")));
    };
    let row = |name: &str, cell: &dyn Fn(&Report) -> String| {
        let cells =
            |(_, reports): &Column| reports.iter().map(cell).collect::<Vec<_>>().join(" / ");
        line(name, columns.iter().map(cells).collect());
    };
    let longest = |name, time: fn(&InstanceRow) -> Duration| {
        row(name, &|report| seconds(report.instances.values().map(time).max().unwrap_or_default()));
    };
    let total = |name, count: fn(&PatternRow) -> usize| {
        row(name, &|report| report.patterns.values().map(count).sum::<usize>().to_string());
    };

    line(&schemes.join(" / "), columns.iter().map(|(name, _)| (*name).to_owned()).collect());
    line("---", vec!["---:".to_owned(); columns.len()]);
    for pattern in Pattern::ALL {
        row(&format!("{pattern:?}, s"), &|report| {
            seconds(report.patterns[&pattern].without_result)
        });
    }
    longest("instance without work, s", |row| row.without_work);
    longest("ready without work, s", |row| row.wrongly_ready);
    longest("working but not ready, s", |row| row.wrongly_unready);
    total("accepted", |row| row.accepted);
    total("failed with an error", |row| row.failed);
    row("failed sagas", &|report| report.patterns[&Pattern::Sagas].failed.to_string());
    total("repeated", |row| row.repeated);
    total("lost", |row| row.lost);
    total("reordered", |row| row.reordered);
    total("key in two handlers", |row| row.overlapping);
    lines.take().concat()
}

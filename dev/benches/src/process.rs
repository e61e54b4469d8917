//! The machine, and what a process uses, from the folder `/proc` of Linux.

use std::{fs, thread, time::Duration};

/// The unit of CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// Returns the number and the model of the cores.
#[must_use]
pub fn machine() -> String {
    let cores = thread::available_parallelism().map_or(0, usize::from);
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    format!("{cores} cores, {}", model.map_or("unknown CPU", |(_, model)| model))
}

/// Returns the CPU time of a process by its ID, or of `self`.
pub(crate) fn cpu_time(process: &str) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The fields after the name, which may contain spaces.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u32>().ok();
    Some(TICK * (ticks()? + ticks()?))
}

/// Returns the resident memory of this process: `VmRSS` for the current size, or `VmHWM` for the peak.
#[must_use]
pub fn resident_kib(field: &str) -> u64 {
    resident_kib_of("self", field)
}

/// As [`resident_kib`], for a process by its ID.
#[must_use]
pub fn resident_kib_of(process: &str, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("Linux");
    let line = status.lines().find(|line| line.starts_with(field)).expect("a resident size");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("a number")
}

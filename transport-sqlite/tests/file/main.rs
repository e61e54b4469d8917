//! Tests of the file, and of the processes that share it.

mod files;
#[path = "../support/harness.rs"]
mod harness;
mod prefetch;
#[cfg(target_os = "linux")]
mod processes;
mod support;

use postrider_testkit::differential;

/// `docs/differences.md` lists expected differences.
#[test]
#[ignore = "takes real time"]
fn matches_the_in_memory_broker() {
    differential::run_on(&*harness::harness(), 400);
}

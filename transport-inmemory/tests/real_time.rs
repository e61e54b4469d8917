//! Runs the behaviour suite on the in-memory broker, on real time and several threads.

#[path = "support/harness.rs"]
mod harness;

use std::process::ExitCode;

use postrider_testkit::{behaviour, harness::Clock};

fn main() -> ExitCode {
    let harness = harness::harness("real", Clock::Real, None);
    behaviour::main_with_list(&[harness], include_str!("not_applicable.txt"))
}

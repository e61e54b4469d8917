//! Runs the behaviour suite on a file.

#[path = "support/harness.rs"]
mod harness;

use std::process::ExitCode;

use postrider_testkit::behaviour;

fn main() -> ExitCode {
    behaviour::main_with_list(&[harness::harness()], include_str!("not_applicable.txt"))
}

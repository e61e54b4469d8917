//! Runs the tool and checks its output.

mod asyncapi;
mod backlog;
mod console;
mod dead_letters;
mod destructive;
mod drills;
mod entities;
mod guides;
mod live;
mod messages;
mod moving;
mod new;
mod postgres;
mod projections;
mod refusals;
mod released;
mod repairs;
mod sagas;
mod scaling;
mod schedules;
mod sealed;
mod sending;
mod status;
mod task_changes;
mod tasks;
mod tenants;
mod topology;
mod usage;

use std::process::{Command, ExitStatus, Output};

fn output(arguments: &[&str]) -> Output {
    let mut tool = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tool.env_remove("POSTRIDER_STORE").env_remove("POSTRIDER_KEYS").env_remove("POSTRIDER_BROKER");
    tool.env_remove("POSTRIDER_ABBREVIATED").env("POSTRIDER_OPERATOR", "ann");
    tool.args(arguments).output().expect("the tool runs")
}

/// Returns the tool with no variables but those of faketime, so that it has the clock of the test.
fn tool_without_settings() -> Command {
    let clock = std::env::vars_os()
        .filter(|(name, _)| name == "LD_PRELOAD" || name.to_string_lossy().starts_with("FAKETIME"));
    let mut tool = Command::new(env!("CARGO_BIN_EXE_postrider"));
    tool.env_clear().envs(clock);
    tool
}

/// Whether a command has done its work. `status` has done so also if it has found problems.
fn has_succeeded(status: ExitStatus) -> bool {
    matches!(status.code(), Some(0 | 3))
}

/// Returns the output of a command that succeeds.
#[track_caller]
fn run(arguments: &[&str]) -> String {
    let output = output(arguments);
    assert!(has_succeeded(output.status), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the error of a command that fails with an exit code.
#[track_caller]
fn fail(code: i32, arguments: &[&str]) -> String {
    let output = output(arguments);
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    String::from_utf8(output.stderr).expect("text")
}

/// Returns a broker in memory that a durable store admits.
fn test_broker(url: &str) -> std::sync::Arc<dyn postrider::Transport> {
    std::sync::Arc::new(postrider::inmemory::InMemory::connect(url).expect("a broker"))
}

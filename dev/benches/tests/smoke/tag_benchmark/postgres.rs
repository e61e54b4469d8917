//! Smoke test of the benchmark of PostgreSQL as a broker.

use std::process::Command;

fn printed_by(arguments: &[&str]) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_postgres"));
    let run = program.args(["--rounds=1", "--count=200"]).args(arguments).output().expect("runs");
    String::from_utf8_lossy(&[run.stdout, run.stderr].concat()).into_owned()
}

#[test]
fn measures_a_backlog_and_steady_load() {
    let backlog = printed_by(&["backlog", "--length=2000"]);
    assert!(backlog.contains("ratio to short") && backlog.contains("peak memory"), "{backlog}");
    let steady = printed_by(&["steady", "--period=10"]);
    assert!(steady.contains("ratio to new"), "{steady}");
}

#[test]
fn measures_idle_workers() {
    let idle = printed_by(&["idle", "--queues=8", "--period=100"]);
    assert!(idle.contains("of a core") && idle.contains("behind 80 fast ones"), "{idle}");
}

/// The rivals take minutes to build, so only Postrider's part runs.
#[test]
fn a_contest_names_the_missing_program_of_the_rivals() {
    let printed = printed_by(&["contest", "no-such-program"]);
    assert!(
        printed.contains("warm-up of Postrider") && printed.contains("cannot run no-such-program"),
        "{printed}"
    );
}

#[test]
fn measures_tasks_and_sagas_in_each_setting() {
    let run = Command::new(env!("CARGO_BIN_EXE_durable"))
        .args(["--rounds=1", "--divisor=50"])
        .output()
        .expect("runs");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    let printed = String::from_utf8_lossy(&run.stdout);
    for title in [
        "bulk, slow-commit",
        "latency, distant",
        "singles, sqlite",
        "task-steps, local",
        "two-processes, local, signal",
        "two-processes, rabbitmq, signal",
    ] {
        assert!(printed.contains(title), "{printed}");
    }
}

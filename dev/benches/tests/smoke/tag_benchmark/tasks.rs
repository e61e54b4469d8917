//! Smoke test of the benchmark of background jobs.

use std::process::Command;

#[test]
fn measures_results_batches_and_a_backlog() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_tasks"));
    program.args([
        "--rounds=1",
        "--results=50",
        "--celery=1:solo:1",
        "--rows=300",
        "--backlog=300",
        "--probes=2",
    ]);
    let run = program.output().expect("runs");
    let printed = String::from_utf8_lossy(&run.stdout);
    assert!(run.status.success(), "{printed}\n{}", String::from_utf8_lossy(&run.stderr));
    for figure in ["ratio to celery", "ratio to singly", "delay of 2 tasks", "peak memory"] {
        assert!(printed.contains(figure), "{printed}");
    }
}

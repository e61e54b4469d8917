//! Smoke test of the benchmark of event sourcing, without its rival.

use std::process::Command;

#[test]
fn measures_all_workloads_in_each_setting() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_entities"));
    let run = program.args(["--rounds=1", "--divisor=200"]).output().expect("runs");
    let printed = String::from_utf8_lossy(&run.stdout);
    assert!(run.status.success(), "{printed}\n{}", String::from_utf8_lossy(&run.stderr));
    for figure in
        ["appends, local", "commands-to-one, sqlite", "runs of the handler", "peak memory"]
    {
        assert!(printed.contains(figure), "{printed}");
    }
}

//! Smoke test of the latency between two processes, without the rivals.

use std::process::Command;

#[test]
fn measures_all_rows() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_durable"));
    let run =
        program.args(["two-processes", "--on=sqlite", "--divisor=20"]).output().expect("runs");
    let printed = String::from_utf8_lossy(&run.stdout);
    assert!(run.status.success(), "{printed}\n{}", String::from_utf8_lossy(&run.stderr));
    assert_eq!(printed.matches("two-processes, sqlite, ").count(), 9, "{printed}");
}

#[test]
fn fails_if_a_chosen_setting_has_no_server() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_durable"));
    program.args(["two-processes", "--on=pgbouncer"]).env_remove("POSTRIDER_PGBOUNCER_URL");
    let run = program.output().expect("runs");
    let error = String::from_utf8_lossy(&run.stderr);
    assert!(
        !run.status.success() && error.contains("POSTRIDER_PGBOUNCER_URL is not set"),
        "{error}"
    );
}

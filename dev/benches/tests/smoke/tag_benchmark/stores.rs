//! Smoke test of the benchmarks on a database.

use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

fn quick_run(workload: &str, folder: &TempDir) -> Output {
    let store = format!("sqlite:{}", folder.path().join("benchmark.db").display());
    let mut program = Command::new(env!("CARGO_BIN_EXE_stores"));
    program.args([workload, &store, "--at-once=4", "--seconds=0.1", "--count=50"]);
    program.output().expect("runs")
}

#[test]
fn measures_every_workload() {
    for (workload, figure) in [
        ("saga", "per_s"),
        ("append", "per_s"),
        ("outbox-one-key", "seconds"),
        ("outbox-many-keys", "seconds"),
        ("sleepers", "saga_beside_ms"),
        ("parents", "seconds"),
        ("children", "seconds"),
        ("tasks", "seconds"),
        ("signals", "seconds"),
    ] {
        let run = quick_run(workload, &TempDir::new().unwrap());
        assert!(run.status.success(), "{workload}: {}", String::from_utf8_lossy(&run.stderr));
        let result: Value = serde_json::from_slice(&run.stdout).unwrap();
        assert_eq!(result["case"], workload);
        for figure in [figure, "peak_mb"] {
            assert!(result[figure].as_f64().is_some_and(|value| value > 0.0), "{result}");
        }
    }
}

#[test]
fn refuses_a_database_that_was_used() {
    let folder = TempDir::new().unwrap();
    assert!(quick_run("saga", &folder).status.success());
    let error = quick_run("saga", &folder).stderr;
    assert!(String::from_utf8_lossy(&error).contains("use an empty one"), "{error:?}");
}

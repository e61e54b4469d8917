//! Smoke test of the RabbitMQ benchmarks.

use std::process::Command;

fn quick_run(protocol: &str) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_rabbitmq"));
    let run = program.args(["--quick", "--protocol", protocol]).output().expect("runs");
    let printed = String::from_utf8_lossy(&run.stdout).into_owned();
    assert!(run.status.success(), "{printed}\n{}", String::from_utf8_lossy(&run.stderr));
    assert!(!printed.contains("NaN"), "{printed}");
    printed
}

fn assert_measured(printed: &str, workloads: &[&str], ratios: usize) {
    for workload in workloads {
        assert!(printed.lines().any(|line| line.starts_with(workload)), "{workload}:\n{printed}");
    }
    let found = printed.lines().filter(|line| line.trim_start().starts_with("ratio to")).count();
    assert!(found >= ratios, "{found} ratios:\n{printed}");
}

const BOTH_PROTOCOLS: [&str; 8] = [
    "confirmed publish, Classic queue",
    "confirmed publish, Quorum queue",
    "consume and ack, Classic queue",
    "consume and ack, Quorum queue",
    "request and reply, 1 in flight",
    "request and reply, 64 in flight",
    "request and reply, 64 in flight, 256 B each way, without confirms",
    "idle, 20 consumers",
];

// A single test, because parallel measurements disturb each other.
#[test]
fn measures_every_workload_with_both_protocols() {
    let printed = quick_run("amqp091");
    assert_measured(&printed, &BOTH_PROTOCOLS, 30);
    let only_lapin = ["publisher to subscriber", "request and reply with lapin"];
    assert_measured(&printed, &only_lapin, 30);
    assert_measured(&quick_run("amqp10"), &BOTH_PROTOCOLS, 16);
    let contest = Command::new(env!("CARGO_BIN_EXE_contest"))
        .args(["--quick", "--rounds=1"])
        .output()
        .expect("runs");
    assert!(contest.status.success(), "{}", String::from_utf8_lossy(&contest.stderr));
    let workloads =
        ["64 calls, amqp091", "64 calls, amqp10", "tasks in memory", "messages in memory"];
    assert_measured(&String::from_utf8_lossy(&contest.stdout), &workloads, 32);
}

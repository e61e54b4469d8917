//! The first program that a visitor runs.

use std::process::Command;

/// Not in the folder of the package, where it would leave its file.
fn demo() -> Command {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_quickstart"));
    let folder =
        format!("{}/demo-{}", env!("CARGO_TARGET_TMPDIR"), std::thread::current().name().unwrap());
    let _left_by_an_earlier_run = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder).unwrap();
    demo.current_dir(folder);
    demo
}

#[test]
fn shows_a_reply_a_retry_and_a_finished_task() {
    let mut demo = demo();
    let output = demo.env_remove("BROKER").env_remove("RUST_LOG").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let output = String::from_utf8(output.stdout).unwrap();
    let expected = ["reply: Hello, Ada!", "the mail server is busy", "at attempt 2"];
    let places = expected.map(|text| output.find(text));
    assert!(places[0].is_some() && places.is_sorted(), "{output}");
}

#[test]
fn filters_logs_by_rust_log() {
    let mut demo = demo();
    let output = demo.env_remove("BROKER").env("RUST_LOG", "warn").output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains("handler failed") && !output.contains("service started"), "{output}");
}

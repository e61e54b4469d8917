//! Tests the Rust examples of `README.md` and `docs/`, exactly as a reader sees them.
//!
//! Doctests cannot do this: they wrap code in a `main`, and leave out its `#[test]` functions.
//!
//! - Each block is compiled as a file of its own. Its tests run, and so does its `main`, unless the
//!   label is `rust,no_run`.
//! - A block that begins with `// Add to the first example.` is appended to the first one of its
//!   page: alone, and together with the other additions.
//! - A block that begins with `// From PATH` is not compiled. It must be an excerpt of that file, apart from its indentation.
//! - The pages of the tutorial grow one program, which must answer their `curl` commands as they show.
//! - The sagas of a page run with each step failing in each way, as `saga_failures` describes.

mod conflicts;
#[cfg(target_os = "linux")]
mod diesel_transactions;
#[cfg(target_os = "linux")]
mod erased_data;
mod idle;
mod markdown;
#[cfg(target_os = "linux")]
mod nats;
#[cfg(unix)]
mod one_file;
mod own_failures;
mod pages;
mod saga_failures;
mod sealed;
mod sealed_transactions;
#[cfg(target_os = "linux")]
#[path = "../../examples/tests/common/mod.rs"]
mod servers;
#[cfg(target_os = "linux")]
mod stops;
mod tables;
mod transactions;
mod tutorial;

// Examples define functions for the reader to call, and are written for brevity.
#[allow(
    dead_code,
    unreachable_pub,
    unused_qualifications,
    clippy::style,
    clippy::complexity,
    clippy::pedantic,
    clippy::unimplemented
)]
mod examples {
    include!(concat!(env!("OUT_DIR"), "/examples.rs"));
}

use std::{
    env, fs,
    path::Path,
    process::{Command, ExitCode, Termination},
};

use postrider::sqlite::rusqlite::Connection;

/// Runs the `main` of an example in a process of its own, because log subscribers and the names of
/// in-memory brokers are global.
fn run_alone<T: Termination>(module: &str, main: fn() -> T) {
    const IS_CHILD: &str = "POSTRIDER_EXAMPLE_PROCESS";
    if env::var_os(IS_CHILD).is_some() {
        assert_eq!(main().report(), ExitCode::SUCCESS);
        return;
    }
    let (_crate, module) = module.split_once("::").unwrap();
    // For the files of SQLite.
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(env::current_exe().unwrap())
        .current_dir(&folder)
        .args(["--exact", &format!("{module}::main_succeeds")])
        .env(IS_CHILD, "yes")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains(" 1 passed;"), "{printed}");
    for file in fs::read_dir(&folder).unwrap().map(|it| it.unwrap().path()) {
        if file.extension() == Some("db".as_ref()) {
            assert_complete_without_its_log(&file);
        }
    }
}

fn assert_complete_without_its_log(database: &Path) {
    let alone = fs::read(database).unwrap();
    Connection::open(database).unwrap().execute_batch("pragma wal_checkpoint").unwrap();
    assert!(alone == fs::read(database).unwrap(), "the log of {database:?} has more");
}

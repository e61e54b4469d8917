//! The releases that have fixtures, and the programs of the last one.

use std::env;

use tokio::process::Command;

/// The versions that can build `dev/compat/stores`, oldest first.
pub(crate) const WITH_STORES: &[&str] = &["0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5"];

/// The versions that can build `dev/compat/jobs`, oldest first.
pub(crate) const WITH_JOBS: &[&str] = &["0.1.2", "0.1.3", "0.1.4", "0.1.5"];

/// The versions that can build `dev/compat/client`, oldest first.
pub(crate) const WITH_CLIENT: &[&str] = &["0.1.3", "0.1.4", "0.1.5"];

/// The versions that can build `dev/compat/workflows`, oldest first. They also have the second format of NATS.
pub(crate) const WITH_WORKFLOWS: &[&str] = &["0.1.4", "0.1.5"];

/// The versions that can build `dev/compat/repairs`, oldest first.
pub(crate) const WITH_REPAIRS: &[&str] = &["0.1.5"];

pub(crate) const LAST: &str = WITH_STORES[WITH_STORES.len() - 1];

/// Runs a program of the last release, which must succeed.
pub(crate) async fn run(program: &str, arguments: [&str; 2]) {
    let variable = format!("POSTRIDER_OLD_{program}").to_uppercase();
    let path = env::var(&variable).unwrap_or_else(|_| {
        panic!("{variable} is not set; run eval \"$(scripts/old-program env)\"")
    });
    let output = Command::new(path).args(arguments).output().await.unwrap();
    assert!(output.status.success(), "{LAST}: {}", String::from_utf8_lossy(&output.stderr));
}

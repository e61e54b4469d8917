//! Services of the last release, which compete with today's for the same queues.

use std::{env, process::Stdio, time::Duration};

use postrider::core::Env;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    task::JoinSet,
    time::sleep,
};

/// The campaign has a checkout and an inventory of its own.
const SERVICES: [&str; 5] = ["notification", "sales", "orders", "payment", "shipping"];

const MAX_LIFETIME: Duration = Duration::from_secs(30);

/// Starts the services, and keeps killing them at random. A task ends if its service fails.
pub(crate) async fn start(url: &str) -> JoinSet<()> {
    let shop = env::var("POSTRIDER_OLD_SHOP")
        .expect("set POSTRIDER_OLD_SHOP to the output of `scripts/old-program shop`");
    let mut services = JoinSet::new();
    for service in SERVICES {
        let mut command = Command::new(&shop);
        command.args(["--service", service, "--broker", url, "--store", url]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = spawn(&mut command).await;
        services.spawn(async move {
            loop {
                sleep(MAX_LIFETIME.mul_f64(Env::system().random_unit())).await;
                assert_eq!(child.try_wait().expect("its status"), None, "{service}");
                child.kill().await.expect("it runs");
                child = spawn(&mut command).await;
            }
        });
    }
    services
}

async fn spawn(command: &mut Command) -> Child {
    let mut child = command.spawn().expect("a process");
    let mut lines = BufReader::new(child.stdout.as_mut().expect("its output")).lines();
    assert_eq!(lines.next_line().await.expect("a line").as_deref(), Some("ready"));
    child
}

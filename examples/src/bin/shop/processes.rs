//! Runs each service in a process of its own.

use std::{
    env,
    io::{self, sink, stdin},
    process::Stdio,
    thread,
    time::Duration,
};

use clap::ValueEnum;
use postrider::Codec;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::oneshot,
    task::JoinSet,
    time::sleep,
};

use crate::services::Service;

/// The line that a service prints after its start.
pub(crate) const READY: &str = "ready";

/// In case a service crashes again and again.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// The processes of all services. Dropping it kills them.
pub(crate) struct Processes(JoinSet<()>);

impl Processes {
    /// Starts a process for each service. If it is killed, it is started again, and its orders continue.
    pub(crate) async fn start(broker: &str, store: &str, codec: Codec) -> io::Result<Self> {
        let mut processes = Self(JoinSet::new());
        for service in Service::ALL {
            let name = service.to_possible_value().expect("no service is skipped");
            let mut command = Command::new(env::current_exe()?);
            command
                .args(["--service", name.get_name(), "--broker", broker, "--store", store])
                .args(["--codec", &codec.to_string()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true);
            let process = start(&mut command).await?;
            processes.0.spawn(keep_running(command, process));
        }
        Ok(processes)
    }
}

async fn keep_running(mut command: Command, mut process: Child) {
    loop {
        // `wait` would close it, which ends the service.
        let _input = process.stdin.take();
        let _status = process.wait().await;
        process = loop {
            sleep(RESTART_DELAY).await;
            match start(&mut command).await {
                Ok(process) => break process,
                Err(error) => eprintln!("shop: {error}; retrying"),
            }
        };
    }
}

/// Starts a process, and waits until it is ready.
async fn start(command: &mut Command) -> io::Result<Child> {
    let mut process = command.spawn()?;
    let mut line = String::new();
    if let Some(output) = process.stdout.take() {
        BufReader::new(output).read_line(&mut line).await?;
    }
    match line.trim_end() {
        READY => Ok(process),
        _ => Err(io::Error::other("a service did not start")),
    }
}

/// Waits until the process that has started this one ends, which closes the standard input.
pub(crate) async fn parent_ended() {
    let (sender, ended) = oneshot::channel::<()>();
    // A task of the runtime would prevent the process from ending for another reason.
    thread::spawn(move || {
        let _result = io::copy(&mut stdin(), &mut sink());
        drop(sender);
    });
    let _closed = ended.await;
}

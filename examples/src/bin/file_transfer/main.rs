//! File transfer: streams files of any size through a broker, with progress bars.
//!
//! To send a generated file within one process:
//!
//! ```sh
//! cargo run -p postrider-examples --bin file_transfer
//! ```
//!
//! To send a file to another process:
//!
//! ```sh
//! file_transfer --broker amqp://localhost receive inbox
//! file_transfer --broker amqp://localhost send film.mp4
//! ```

mod progress;
mod receive;
mod send;

use std::{error::Error, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{Parser, Subcommand};
use postrider::Transport;
use postrider_examples::BrokerArgs;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::progress::ProgressBars;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Sends files through a message broker. Without a command, sends a generated file to itself
#[derive(Debug, Parser)]
#[command(name = "file_transfer")]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,

    /// Service that receives the files
    #[arg(long, value_name = "NAME", default_value = "files", global = true)]
    service: String,

    /// Size of the generated file in MiB
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    size: u64,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Sends a file and waits until it is saved
    Send {
        file: PathBuf,
        /// ID of an interrupted transfer to resume
        #[arg(long)]
        id: Option<Uuid>,
    },
    /// Receives files until Ctrl-C
    Receive {
        /// Directory for the files; created if missing
        directory: PathBuf,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(code) => code,
        Err(error) => {
            eprintln!("file_transfer: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(Args { broker, service, size, command }: Args) -> Result<ExitCode, Box<dyn Error>> {
    let bars = ProgressBars::default();
    let transport = broker.transport().await?;
    if command.is_some() && transport.url().starts_with("memory:") {
        return Err("send and receive run in separate processes and need a shared broker; \
                    set --broker"
            .into());
    }
    let code = match command {
        Some(Command::Send { file, id }) => {
            let id = id.unwrap_or_else(|| transport.env().new_id());
            eprintln!("file_transfer: to resume this transfer, add --id {id}");
            send::send(&transport, &service, &file, id, &bars).await?
        }
        Some(Command::Receive { directory }) => {
            receive_until_interrupted(&transport, &service, directory, &bars).await?
        }
        None => send_to_self(&broker, &transport, &service, size, &bars).await?,
    };
    transport.close(SHUTDOWN_TIMEOUT).await?;
    Ok(code)
}

async fn receive_until_interrupted(
    transport: &Arc<dyn Transport>,
    service: &str,
    directory: PathBuf,
    bars: &ProgressBars,
) -> Result<ExitCode, Box<dyn Error>> {
    tokio::fs::create_dir_all(&directory).await?;
    let path = directory.display().to_string();
    let (sender, mut saved_files) = mpsc::channel(8);
    let receiver = receive::start(transport, service, directory, sender, bars).await?;
    bars.println(&format!("receiving for '{service}' into {path}"));
    loop {
        tokio::select! {
            Some(file) = saved_files.recv() => bars.println(&file.to_string()),
            ended = receiver.ended() => {
                ended?;
                return Err("the receiver ended".into());
            }
            signal = tokio::signal::ctrl_c() => {
                signal?;
                // Partial files are kept, so that the next receiver can resume them.
                receiver.stop(SHUTDOWN_TIMEOUT).await;
                return Ok(ExitCode::SUCCESS);
            }
        }
    }
}

async fn send_to_self(
    broker: &BrokerArgs,
    receiver_transport: &Arc<dyn Transport>,
    service: &str,
    mebibytes: u64,
    bars: &ProgressBars,
) -> Result<ExitCode, Box<dyn Error>> {
    let env = receiver_transport.env();
    // A unique name, so that no other receiver gets the file.
    let service = format!("{service}-{}", env.new_id());
    let directory = tempfile::tempdir()?;
    let (file, inbox) = (directory.path().join("film.mp4"), directory.path().join("inbox"));
    send::create_random_file(&file, mebibytes, env).await?;
    tokio::fs::create_dir(&inbox).await?;
    let (sender, mut saved_files) = mpsc::channel(1);
    let receiver = receive::start(receiver_transport, &service, inbox, sender, bars).await?;

    let sender_transport = broker.transport().await?;
    let code = send::send(&sender_transport, &service, &file, env.new_id(), bars).await?;
    if code == ExitCode::SUCCESS {
        bars.println(&saved_files.recv().await.ok_or("the receiver ended")?.to_string());
    }
    receiver.stop(SHUTDOWN_TIMEOUT).await;
    sender_transport.close(SHUTDOWN_TIMEOUT).await?;
    Ok(code)
}

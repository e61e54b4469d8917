//! The program that `scripts/old-program` builds with the released code.

use std::{env, io, process::ExitCode, thread};

use postrider::core::Env;
use postrider_compat_jobs::{broker, instance, service::Deployment, store};
use tokio::sync::mpsc;

/// Reads commands and prints reports, as lines of JSON, until the standard input ends.
async fn serve(broker: &str, store: &str) {
    let (commands, received) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lines() {
            commands.send(serde_json::from_str(&line.unwrap()).unwrap()).unwrap();
        }
    });
    let print = |report| println!("{}", serde_json::to_string(&report).unwrap());
    instance::serve(instance::Version::Released, broker, store, received, print).await;
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => store::write(url).await,
        ["resume", url] => {
            store::resume(&postrider::store(url).await.unwrap(), &Env::system()).await;
        }
        ["write-broker", url] => broker::write(url).await,
        ["resume-broker", url] => broker::resume(postrider::connect(url).await.unwrap()).await,
        ["serve", broker, store] => serve(broker, store).await,
        ["deploy", json] => serde_json::from_str::<Deployment>(json).unwrap().serve().await,
        _ => {
            eprintln!(
                "usage: old-jobs (write|resume STORE | write-broker|resume-broker BROKER | serve BROKER STORE | deploy JSON)"
            );
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider_compat_jobs::{broker, store};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => store::write(url).await,
        ["write-broker", url] => broker::write(url).await,
        _ => {
            eprintln!("usage: old-jobs (write STORE | write-broker BROKER)");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

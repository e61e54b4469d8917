//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider_compat_workflows::{file, store, unhandled};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => store::write(url).await,
        ["write-file", url] => file::write(url).await,
        ["write-unhandled", url] => unhandled::write(url).await,
        _ => {
            eprintln!("usage: old-workflows write[-file|-unhandled] URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

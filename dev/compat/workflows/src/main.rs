//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider::core::Env;
use postrider_compat_workflows::{file, store, unhandled};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => store::write(url).await,
        ["resume", url] => {
            store::resume(&postrider::store(url).await.unwrap(), &Env::system()).await;
        }
        ["write-file", url] => file::write(url).await,
        ["resume-file", url] => file::resume(url).await,
        ["write-unhandled", url] => unhandled::write(url).await,
        ["resume-unhandled", url] => unhandled::resume(url).await,
        _ => {
            eprintln!("usage: old-workflows (write|resume)[-file|-unhandled] URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

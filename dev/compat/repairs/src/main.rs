//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider::core::Env;
use postrider_compat_repairs::{resume, write};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => write(url).await,
        ["resume", url] => resume(&postrider::store(url).await.unwrap(), &Env::system()).await,
        _ => {
            eprintln!("usage: old-repairs write|resume STORE_URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

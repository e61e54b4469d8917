//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => postrider_compat_entities::write(url).await,
        _ => {
            eprintln!("usage: old-entities write STORE_URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

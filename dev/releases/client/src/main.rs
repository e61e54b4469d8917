//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider_compat_client::{nats, store};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match *arguments.iter().map(String::as_str).collect::<Vec<_>>() {
        ["write", url] => store::write(url).await,
        ["write-nats", url] => print!("{}", nats::write(url).await),
        _ => {
            eprintln!("usage: old-client (write STORE | write-nats BROKER)");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match env::args().collect::<Vec<_>>().as_slice() {
        [_, command, url] if command == "write" => postrider_compat_stores::write(url).await,
        [_, command, url] if command == "resume" => postrider_compat_stores::resume(url).await,
        [_, command, url] if command == "attend" => postrider_compat_stores::attend(url).await,
        _ => {
            eprintln!("usage: old-stores write|resume|attend STORE_URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

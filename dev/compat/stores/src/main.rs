//! The program that `scripts/old-program` builds with the released code.

use std::{env, process::ExitCode};

use postrider::core::Env;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match env::args().collect::<Vec<_>>().as_slice() {
        [_, command, url] if command == "write" => postrider_compat_stores::write(url).await,
        [_, command, url] if command == "resume" => {
            let store = postrider::store(url).await.unwrap();
            postrider_compat_stores::resume(&store, &Env::system()).await;
        }
        [_, command, url] if command == "attend" => postrider_compat_stores::attend(url).await,
        _ => {
            eprintln!("usage: old-stores write|resume|attend STORE_URL");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

use std::{env, time::Duration};

use postrider::core::Env;
use tokio::time::sleep;

/// Long enough for a machine that runs other tests too.
const PATIENCE: Duration = Duration::from_secs(120);

/// Repeats an attempt until it succeeds. Panics with its last error.
pub(crate) async fn until<T>(attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    within(PATIENCE, attempt).await
}

/// Waits until what an operator sees has all these texts, and returns it.
pub(crate) async fn until_visible(texts: &[&str], mut look: impl AsyncFnMut() -> String) -> String {
    promptly(&format!("{texts:?}"), async || with_all(look().await, texts)).await
}

/// As [`until`], for what an operator must see within the time of a drill.
pub(crate) async fn promptly<T>(what: &str, attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    let seconds = env::var("POSTRIDER_DRILL_SECONDS").map(|it| it.parse().expect("seconds"));
    let start = Env::system().now();
    let seen = within(seconds.map_or(PATIENCE, Duration::from_secs), attempt).await;
    println!("{what} was visible after {:.1?}", start.elapsed());
    seen
}

pub(crate) fn with_all(seen: String, texts: &[&str]) -> Result<String, String> {
    match texts.iter().find(|text| !seen.contains(**text)) {
        Some(text) => Err(format!("no {text:?} in:\n{seen}")),
        None => Ok(seen),
    }
}

async fn within<T>(limit: Duration, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    let start = Env::system().now();
    loop {
        let result = attempt().await;
        let is_late = start.elapsed() > limit;
        match result {
            Ok(_) if is_late => panic!("it took {:?}", start.elapsed()),
            Ok(value) => return value,
            Err(error) if is_late => panic!("after {limit:?}: {error}"),
            Err(_) => sleep(Duration::from_millis(300)).await,
        }
    }
}

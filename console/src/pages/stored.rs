//! What the pages about the store share.

use std::time::Duration;

use postrider_core::Result;
use postrider_patterns::{codec::ReadableBody, operations::explain};
use tokio::time::timeout;

use crate::{format, page::Failure};

/// The number of rows of a page.
pub(super) const ROWS: usize = 50;

/// The stores wait much longer for a database that does not answer.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) const MAX_BODY_CHARS: usize = 20_000;

/// Reads from the store, and explains why that has failed.
pub(super) async fn read<T>(reading: impl Future<Output = Result<T>>) -> Result<T, Failure> {
    let cause = match timeout(TIMEOUT, reading).await {
        Ok(Err(error)) if error.is_retryable() => explain(&error),
        Ok(result) => return Ok(result?),
        Err(_elapsed) => format!("no answer within {}", format::duration(TIMEOUT)),
    };
    Err(Failure::unavailable(format!(
        "The store is unavailable: {cause}. Check that the database is running and has free disk space."
    )))
}

/// Returns the beginning of a body, as JSON if possible.
pub(super) fn body(content_type: Option<&str>, body: &[u8]) -> String {
    format::short(ReadableBody::new(content_type, body).as_str(), MAX_BODY_CHARS)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_store_that_does_not_answer_is_reported() {
        let failure = read(pending::<Result<()>>()).await.unwrap_err();
        assert_eq!(failure.status, 503);
        assert!(failure.text.contains("no answer within 4 s"), "{failure}");
    }
}

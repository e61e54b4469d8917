use std::io;

use postrider_core::ErrorKind;
use postrider_patterns::{HandlerError, Projection};
use tokio::time::{sleep, timeout};

use super::{in_memory, pay_in, sum_deposits};
use crate::support::{Log, SECOND, record_traces};

struct Lines(Log<String>);

impl io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(String::from_utf8_lossy(bytes).into_owned());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the lines of the log, and a guard that ends the recording.
fn record_lines() -> (Log<String>, impl Sized) {
    let lines = Log::default();
    let log = lines.clone();
    let subscriber =
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || Lines(log.clone()));
    (lines, record_traces(subscriber.finish()))
}

#[tokio::test(start_paused = true)]
async fn skips_exactly_the_failing_event() {
    let (lines, _recording) = record_lines();
    let (store, accounts) = in_memory();
    for position in 1..=100 {
        pay_in(&accounts, "7", if matches!(position, 37 | 38) { 13 } else { 1 }).await;
    }
    let (projection, deposits) = sum_deposits(&store, async |cents| {
        if cents == 13 { Err(HandlerError::invalid("unlucky")) } else { Ok(()) }
    });
    let refusal =
        async |name, position| Projection::skip(&store, name, position).await.unwrap_err().kind();
    assert_eq!(refusal("deposits", 1).await, ErrorKind::NotFound);
    let _running = projection.start().await.unwrap();
    for position in [37, 38] {
        sleep(60 * SECOND).await;
        assert_eq!(deposits.get("7").await.unwrap(), Some(36));
        let place = format!(r#"stream="account/7" version={position} position={position}"#);
        let line = lines.items().pop().unwrap();
        assert!(line.contains(&place) && line.contains("unlucky"), "{line}");

        assert_eq!(refusal("deposits", position + 1).await, ErrorKind::Conflict);
        assert_eq!(Projection::skip(&store, "deposits", position).await.unwrap().version, position);
        assert_eq!(refusal("deposits", position).await, ErrorKind::Conflict);
    }
    timeout(10 * SECOND, deposits.at_least(100)).await.unwrap().unwrap();
    assert_eq!(deposits.get("7").await.unwrap(), Some(98));
    assert_eq!(refusal("deposits", 101).await, ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_running_handler_cannot_commit_a_skipped_event() {
    let (store, accounts) = in_memory();
    pay_in(&accounts, "7", 20).await;
    pay_in(&accounts, "7", 1).await;
    let (projection, deposits) = sum_deposits(&store, async |_| {
        sleep(SECOND).await;
        Ok(())
    });
    let _running = projection.start().await.unwrap();
    sleep(SECOND / 2).await;
    Projection::skip(&store, "deposits", 1).await.unwrap();
    deposits.at_least(2).await.unwrap();
    assert_eq!(deposits.get("7").await.unwrap(), Some(1));
}

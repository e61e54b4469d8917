//! Timeouts that both sides must agree on, and limits for options.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result, clamp_setting};

pub(super) const KEEPALIVE: Duration = Duration::from_secs(2);

/// Time without frames from the receiver after which the stream is offered to other receivers.
pub(super) const SILENCE: Duration = Duration::from_secs(5);

/// Must exceed the time between two keepalive frames.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(6);

pub(super) fn check_idle_timeout(operation: &'static str, timeout: Duration) -> Result<()> {
    if timeout >= MIN_IDLE_TIMEOUT {
        return Ok(());
    }
    let message =
        format!("the idle timeout must be at least {MIN_IDLE_TIMEOUT:?}, not {timeout:?}");
    Err(Error::new(ErrorKind::Invalid, operation, message))
}

pub(super) fn check_accept_timeout(operation: &'static str, timeout: Duration) -> Result<()> {
    if !timeout.is_zero() {
        return Ok(());
    }
    let message = "the accept timeout must not be zero";
    Err(Error::new(ErrorKind::Invalid, operation, message))
}

const MAX_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Limits a timeout to 30 days, so that it can be added to any time.
pub(super) fn bounded(setting: &'static str, timeout: Duration) -> Duration {
    clamp_setting(setting, timeout, Duration::ZERO..=MAX_TIMEOUT)
}

/// Maximum size of the properties and headers of a chunk's message.
const MESSAGE_OVERHEAD: u64 = 4_096;

pub(super) fn check_chunk_size(
    operation: &'static str,
    bytes: u32,
    max: Option<u64>,
) -> Result<()> {
    let max = max.map_or(u64::from(u32::MAX), |max| max.saturating_sub(MESSAGE_OVERHEAD));
    if (1..=max).contains(&u64::from(bytes)) {
        return Ok(());
    }
    let message = format!("the chunk size must be 1 to {max} bytes on this broker, not {bytes}");
    Err(Error::new(ErrorKind::Invalid, operation, message))
}

/// Credit frames list the missing chunks of a window, and must stay below their size limit.
const MAX_WINDOW: u32 = 1_024;

pub(super) fn check_window(operation: &'static str, chunks: u32) -> Result<()> {
    if (1..=MAX_WINDOW).contains(&chunks) {
        return Ok(());
    }
    let message = format!("the window must be 1 to {MAX_WINDOW} chunks, not {chunks}");
    Err(Error::new(ErrorKind::Invalid, operation, message))
}

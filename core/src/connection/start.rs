//! The first connection, and the option `wait_for_broker`.

use std::{error, io, iter::successors, time::Duration};

use tokio::time::sleep;

use super::{Pacing, is_refusal, jittered};
use crate::{Env, Error, ErrorKind, Escaped, Result};

/// Reads the value of `wait_for_broker` or `refusal_timeout` in a URL. The error does not quote it, because it may be a
/// part of a password.
pub fn parse_seconds(name: &str, value: &str) -> Result<Duration> {
    value.parse::<u32>().map(|seconds| Duration::from_secs(seconds.into())).map_err(|_| {
        let why = format!("{name} in the URL must be a number of seconds");
        Error::new(ErrorKind::Invalid, "connect", why)
    })
}

/// Whether waiting can help, because the error or one of its causes is an outage or a missing file.
#[must_use]
pub fn may_pass(error: &Error) -> bool {
    successors(Some(error as &dyn error::Error), |cause| cause.source()).any(|cause| {
        cause.downcast_ref::<Error>().is_some_and(|it| !is_refusal(it))
            || cause
                .downcast_ref::<io::Error>()
                .is_some_and(|it| it.kind() == io::ErrorKind::NotFound)
    })
}

/// Repeats `connect` while its error [may pass](may_pass). The last attempt begins after `patience`, and is not cut
/// short. `url` is logged, and must not contain a password.
pub async fn wait_for_broker<T, F: Future<Output = Result<T>>>(
    env: &Env,
    url: &str,
    patience: Duration,
    max_pause: Duration,
    mut connect: impl FnMut() -> F,
) -> Result<T> {
    let (deadline, mut pacing) = (env.deadline(patience), Pacing::new(max_pause));
    loop {
        let error = match connect().await {
            Err(error) if may_pass(&error) && env.now() < deadline => error,
            outcome => return outcome,
        };
        let pause = pacing.after_failure();
        tracing::warn!(error = %Escaped(&error), ?pause, url, "cannot connect; retrying");
        sleep(jittered(env, pause).min(deadline.saturating_duration_since(env.now()))).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_for_outages_limits_and_missing_files_but_not_for_refusals() {
        let (env, seconds) = (Env::simulated(1), Duration::from_secs);
        let error = |kind| Error::new(kind, "connect", "failed");
        let missing_file = io::Error::from(io::ErrorKind::NotFound);
        // The broker starts after 20 seconds.
        for (error, patience, is_connected, took) in [
            (error(ErrorKind::Unavailable), 0, false, 0..=0),
            (error(ErrorKind::Unavailable), 10, false, 10..=10),
            (error(ErrorKind::Unavailable), 60, true, 20..=22),
            (error(ErrorKind::Rejected), 60, true, 20..=22),
            (error(ErrorKind::Invalid).with_source(missing_file), 60, true, 20..=22),
            (error(ErrorKind::Unauthorized), 60, false, 0..=0),
            (error(ErrorKind::NotFound), 60, false, 0..=0),
        ] {
            let start = env.now();
            let connect =
                || ready((env.now() >= start + seconds(20)).then_some(()).ok_or(error.clone()));
            let outcome = wait_for_broker(&env, "a", seconds(patience), seconds(2), connect).await;
            assert_eq!(outcome.is_ok(), is_connected, "{:?}", error.kind());
            assert!(took.contains(&(env.now() - start).as_secs()), "{:?}", error.kind());
        }
    }
}

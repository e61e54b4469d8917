//! Warns if the runtime runs no tasks for a long time. A timer that fires late shows this, at no cost for messages.
//!
//! During the block, the connection stays open, but no message is received, published or settled, and no lease is renewed.

use std::{future::pending, time::Duration};

use postrider_core::Env;
use tokio::time::{Instant, sleep};

/// The broker may expect more frequent heartbeats than the client has asked for.
const MAX_TOLERATED: Duration = Duration::from_secs(15);

/// Never returns. `start` is the last time at which the runtime is known to have run.
pub(crate) async fn warn_if_blocked(
    env: &Env,
    url: &str,
    heartbeat: Option<Duration>,
    mut start: Instant,
) {
    let Some(heartbeat) = heartbeat.filter(|time| !time.is_zero()) else { return pending().await };
    loop {
        let blocked_for = next_block(env, heartbeat, start).await;
        tracing::warn!(
            url,
            ?blocked_for,
            ?heartbeat,
            "the tokio runtime was blocked, or the process was paused; no messages were received or \
             settled, and no leases renewed. Move blocking calls and long \
             computations to `tokio::task::spawn_blocking`"
        );
        start = env.now();
    }
}

/// Waits until the runtime was blocked for half of `heartbeat`, and returns for about how long.
async fn next_block(env: &Env, heartbeat: Duration, mut last: Instant) -> Duration {
    let tolerated = (heartbeat / 2).min(MAX_TOLERATED);
    loop {
        let now = env.now();
        if now - last >= tolerated {
            return now - last;
        }
        last = now;
        sleep(tolerated / 8).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_only_blocks_that_delay_a_heartbeat() {
        let (env, second) = (Env::system(), Duration::from_secs(1));
        for (heartbeat, harmless, harmful) in [(4, 1, 2), (30, 12, 15), (600, 12, 15)] {
            let mut block = pin!(next_block(&env, heartbeat * second, env.now()));
            advance(harmless * second).await;
            timeout(100 * second, &mut block).await.unwrap_err();
            advance(harmful * second).await;
            assert!(timeout(second, block).await.unwrap() >= harmful * second);
        }
    }
}

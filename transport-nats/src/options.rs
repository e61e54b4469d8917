use std::time::Duration;

use postrider_core::Env;

/// Options of [`Nats::connect_with`](crate::Nats::connect_with). The others are [in the URL](crate::Nats::connect).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The source of time, random numbers and IDs. Delays and expiry follow the clock of the server. Default: the system.
    pub env: Env,
    /// The longest pause between attempts to reconnect, at least 50 milliseconds. Default: 2 seconds.
    pub max_reconnect_pause: Duration,
    /// The time limit of operations other than publishing, including the wait for a lost connection. Default: 30 seconds.
    pub operation_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            env: Env::system(),
            max_reconnect_pause: Duration::from_secs(2),
            operation_timeout: Duration::from_secs(30),
        }
    }
}

impl Options {
    /// Sets [`env`](Self::env).
    #[must_use]
    pub fn with_env(self, env: Env) -> Self {
        Self { env, ..self }
    }

    /// Sets [`max_reconnect_pause`](Self::max_reconnect_pause).
    #[must_use]
    pub fn with_max_reconnect_pause(self, max_reconnect_pause: Duration) -> Self {
        Self { max_reconnect_pause, ..self }
    }

    /// Sets [`operation_timeout`](Self::operation_timeout).
    #[must_use]
    pub fn with_operation_timeout(self, operation_timeout: Duration) -> Self {
        Self { operation_timeout, ..self }
    }
}

use std::time::Duration;

use postrider_core::Env;

/// Options of a [`Sqlite`](crate::Sqlite) transport.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The source of time, random numbers and IDs. Default: the system.
    pub env: Env,
    /// How long an operation such as `declare` waits while another connection locks the file. Default: 30 seconds.
    pub operation_timeout: Duration,
    /// For how long the process of another transport must be frozen, for example by a debugger, until this one returns its
    /// messages to their queues. At least 3 seconds. Default: 60 seconds.
    ///
    /// The messages of a process that has ended return within about a second.
    pub frozen_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            env: Env::system(),
            operation_timeout: Duration::from_secs(30),
            frozen_timeout: Duration::from_secs(60),
        }
    }
}

impl Options {
    /// Sets [`env`](Self::env).
    #[must_use]
    pub fn with_env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Sets [`operation_timeout`](Self::operation_timeout).
    #[must_use]
    pub const fn with_operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = timeout;
        self
    }

    /// Sets [`frozen_timeout`](Self::frozen_timeout).
    #[must_use]
    pub const fn with_frozen_timeout(mut self, timeout: Duration) -> Self {
        self.frozen_timeout = timeout;
        self
    }
}

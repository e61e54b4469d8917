use std::{sync::Arc, time::Duration};

use postrider_core::Env;

use crate::{Tls, deprecated::AnyProfile};

/// Connection options. Those in the URL take precedence.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The source of time, random numbers and IDs. Default: [`Env::system`].
    pub env: Env,
    /// The name of the connection in the broker's tools. Default: `postrider` with a unique ID. In the URL:
    /// `connection_name`.
    pub name: Option<String>,
    /// The certificates of encrypted connections. Default: those of the platform. In the URL: `ca_certificate`, the path
    /// of a PEM file with additional authorities.
    pub tls: Tls,
    /// The time limit for one attempt to connect, including the handshake. Default: 10 seconds. In the URL:
    /// `connection_timeout`, in milliseconds.
    pub connect_timeout: Duration,
    /// How long the first connection is retried while the broker is unavailable. Other errors, such as invalid
    /// credentials, are returned immediately. Default: zero. In the URL: `wait_for_broker`, in seconds.
    pub wait_for_broker: Duration,
    /// The time limit for operations except publishing, including the wait for a lost connection.
    /// Default: 30 seconds.
    pub operation_timeout: Duration,
    /// The maximum pause between attempts to reconnect. The pause starts at 100 milliseconds and
    /// doubles. Default: 5 seconds.
    pub max_reconnect_pause: Duration,
    pub(crate) profile: Option<Arc<dyn AnyProfile>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            env: Env::system(),
            name: None,
            tls: Tls::default(),
            connect_timeout: Duration::from_secs(10),
            wait_for_broker: Duration::ZERO,
            operation_timeout: Duration::from_secs(30),
            max_reconnect_pause: Duration::from_secs(5),
            profile: None,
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

    /// Sets [`name`](Self::name).
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets [`tls`](Self::tls).
    #[must_use]
    pub fn with_tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sets [`connect_timeout`](Self::connect_timeout).
    #[must_use]
    pub const fn with_connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets [`wait_for_broker`](Self::wait_for_broker).
    #[must_use]
    pub const fn with_wait_for_broker(mut self, time: Duration) -> Self {
        self.wait_for_broker = time;
        self
    }

    /// Sets [`operation_timeout`](Self::operation_timeout).
    #[must_use]
    pub const fn with_operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = timeout;
        self
    }

    /// Sets [`max_reconnect_pause`](Self::max_reconnect_pause).
    #[must_use]
    pub const fn with_max_reconnect_pause(mut self, pause: Duration) -> Self {
        self.max_reconnect_pause = pause;
        self
    }
}

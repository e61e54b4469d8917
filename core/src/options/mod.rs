//! The options of a connection to a broker.

mod credentials;
mod tls;

use std::{error::Error, path::PathBuf, time::Duration};

use futures_util::TryFutureExt;

pub use self::{credentials::Credentials, tls::Tls};
use crate::{
    Env,
    connection::{Callback, Login, REFUSAL_TIMEOUT, SecretSources},
};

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
    /// of a PEM file with additional authorities, and the paths `client_certificate` and `client_key`.
    pub tls: Tls,
    /// The time limit for one attempt to connect to one node, including the handshake. Default: 10 seconds. In the URL:
    /// `connection_timeout`, in milliseconds.
    pub connect_timeout: Duration,
    /// How long the first connection is retried while a node is unavailable, a callback fails or a file with credentials is
    /// missing. Other errors, such as credentials that all nodes refuse, are returned immediately.
    /// Default: zero. In the URL: `wait_for_broker`, in seconds.
    pub wait_for_broker: Duration,
    /// How long attempts to reconnect may be refused before [`Health::is_refused`](crate::Health::is_refused) is
    /// set, and a service is no longer live. The transport keeps trying. Default: 60 seconds. In the URL: `refusal_timeout`,
    /// in seconds.
    pub refusal_timeout: Duration,
    credentials: Option<Callback<Login>>,
    #[doc(hidden)]
    pub user_file: Option<PathBuf>,
    #[doc(hidden)]
    pub password_file: Option<PathBuf>,
    /// The time limit for operations except publishing, including the wait for a lost connection.
    /// Default: 30 seconds.
    pub operation_timeout: Duration,
    /// The maximum pause between attempts to reconnect, at least 100 milliseconds. The pause starts there and
    /// doubles. Default: 5 seconds.
    pub max_reconnect_pause: Duration,
    /// Whether an operator creates the queues and exchanges on RabbitMQ, so that the user needs no configure permission.
    /// See [`Capabilities::provisioned`](crate::Capabilities::provisioned). Default: false. In the URL:
    /// `topology=provisioned`.
    pub provisioned: bool,
    /// The broker's setting `max_message_size`, in bytes. Clients cannot read it. A larger message is refused without
    /// being sent. Default: RabbitMQ's default of 16 MiB. In the URL: `max_message_size`.
    pub max_message_size: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            env: Env::system(),
            name: None,
            tls: Tls::default(),
            connect_timeout: Duration::from_secs(10),
            wait_for_broker: Duration::ZERO,
            refusal_timeout: REFUSAL_TIMEOUT,
            credentials: None,
            user_file: None,
            password_file: None,
            operation_timeout: Duration::from_secs(30),
            max_reconnect_pause: Duration::from_secs(5),
            provisioned: false,
            max_message_size: None,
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

    /// Sets [`refusal_timeout`](Self::refusal_timeout).
    #[must_use]
    pub const fn with_refusal_timeout(mut self, timeout: Duration) -> Self {
        self.refusal_timeout = timeout;
        self
    }

    /// Gets the password or token from `callback` before each attempt to connect. It replaces the password in the URL.
    /// A [password file](Self::with_password_file) takes precedence. On RabbitMQ, a JSON Web Token from either is also read again before
    /// it expires, at most once a second for each connection, and renewed on the open connection.
    ///
    /// The callback is cancelled after [`connect_timeout`](Self::connect_timeout). If it fails, the attempt fails with
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). Its error appears in logs and health, so it must
    /// not contain a secret.
    ///
    /// # Example
    ///
    /// ```
    /// use postrider_core::options::{Credentials, Options};
    ///
    /// # async fn fetch_token() -> std::io::Result<String> { Ok(String::new()) }
    /// let options = Options::default().with_credentials(|| async { Ok(Credentials::password(fetch_token().await?)) });
    /// ```
    #[must_use]
    pub fn with_credentials<F>(mut self, callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let login = |Credentials { user, password }| Login { user, password: Some(password) };
        self.credentials = Some(Callback::new(move || callback().map_ok(login)));
        self
    }

    /// Reads the password or token from a file before each attempt to connect. It replaces the password in the URL. In the
    /// URL: `password_file`.
    ///
    /// The file has one line in UTF-8. A byte order mark and line breaks around it are ignored, but spaces are not. If it is
    /// unusable, or missing or empty for a second, the attempt fails with
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
    #[must_use]
    pub fn with_password_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.password_file = Some(path.into());
        self
    }

    /// Reads the user from a file, as [`with_password_file`](Self::with_password_file) reads the password. In the URL:
    /// `user_file`.
    #[must_use]
    pub fn with_user_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.user_file = Some(path.into());
        self
    }

    /// Returns whether a callback or a file provides the user or the password.
    #[must_use]
    pub const fn has_credentials(&self) -> bool {
        self.credentials.is_some() || self.user_file.is_some() || self.password_file.is_some()
    }

    /// For the other brokers, and for stores.
    #[doc(hidden)]
    #[must_use]
    pub fn secret_sources(&self) -> SecretSources {
        SecretSources {
            callback: self.credentials.clone(),
            user_file: self.user_file.clone(),
            password_file: self.password_file.clone(),
            identity: self.tls.identity_source(),
        }
    }

    /// Sets [`operation_timeout`](Self::operation_timeout).
    #[must_use]
    pub const fn with_operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = timeout;
        self
    }

    /// Sets [`provisioned`](Self::provisioned).
    #[must_use]
    pub const fn with_provisioned_topology(mut self) -> Self {
        self.provisioned = true;
        self
    }

    /// Sets [`max_message_size`](Self::max_message_size).
    #[must_use]
    pub const fn with_max_message_size(mut self, bytes: u64) -> Self {
        self.max_message_size = Some(bytes);
        self
    }

    /// Sets [`max_reconnect_pause`](Self::max_reconnect_pause).
    #[must_use]
    pub const fn with_max_reconnect_pause(mut self, pause: Duration) -> Self {
        self.max_reconnect_pause = pause;
        self
    }
}

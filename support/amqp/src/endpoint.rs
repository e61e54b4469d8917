//! Opens a connection to one of the hosts of a URL.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use postrider_core::{Env, Error, ErrorKind, Result};
use tokio::{net::lookup_host, runtime::Handle, task::spawn_blocking, time::timeout};

use crate::{
    BrokerUrl, Connection, ConnectionUrl, Encryption, Options, Stream, connect_error,
    connection_url::shown,
    lock,
    majority::await_majority,
    no_answer,
    rotation::{error_of_addresses, error_of_hosts, first_success},
    secrets::Secrets,
    socket::connect_to,
    token::{Validity, keep_valid},
    url::check_connection_name,
};

/// Opens connections to the nodes of a broker. Clones share the current node.
#[derive(Debug, Clone)]
pub struct Endpoint {
    hosts: Vec<BrokerUrl>,
    /// Without the certificates that are read for each connection.
    encryption: Option<Encryption>,
    options: Options,
    /// The node of the transport's latest connection.
    current: Arc<Mutex<Option<Position>>>,
    /// The name of the connection in the broker's tools.
    pub connection_name: String,
    /// The source of time, randomness and IDs.
    pub env: Env,
}

#[derive(Debug, Clone, Copy)]
struct Position {
    /// The index in [`Endpoint::hosts`].
    host: usize,
    address: SocketAddr,
}

/// What all attempts of one round through the hosts use.
#[derive(Debug, Default)]
struct Round {
    secrets: Arc<Secrets>,
    encryption: Option<Encryption>,
}

/// One address of one host, with the current credentials.
#[derive(Debug, Clone)]
pub struct Node {
    host: String,
    address: SocketAddr,
    secrets: Arc<Secrets>,
    encryption: Option<Encryption>,
}

impl Node {
    /// The host name or IP address in the URL.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The user from a callback or file, which replaces the one in the URL.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.secrets.user.as_deref()
    }

    /// The password from a callback or file, which replaces the one in the URL.
    #[must_use]
    pub fn password(&self) -> Option<&str> {
        self.secrets.password.as_deref()
    }

    /// Opens a socket, encrypted if the URL selects TLS. All sockets lead to the same address.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the node cannot be reached, and the errors of the TLS handshake.
    pub async fn connect(&self) -> Result<Box<dyn Stream>> {
        connect_to(self.address, self.encryption.as_ref()).await
    }
}

impl Endpoint {
    /// Combines a URL that has one host with the options of a transport.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for certificates that cannot be used, for a connection name that is
    ///   too long, and outside of a tokio runtime.
    /// - [`ErrorKind::Unsupported`] for an encrypted connection without the feature `tls`.
    pub fn new(url: &BrokerUrl, options: &Options) -> Result<Self> {
        Self::of_hosts(vec![url.clone()], options)
            .map_err(|error| error.with_context("url", url.redacted.clone()))
    }

    /// Combines a URL that has one or more hosts with the options of a transport.
    ///
    /// # Errors
    ///
    /// Those of [`new`](Self::new).
    pub fn from_url(url: &ConnectionUrl, options: &Options) -> Result<Self> {
        Self::of_hosts(url.hosts.clone(), options)
            .map_err(|error| error.with_context("url", url.redacted.clone()))
    }

    fn of_hosts(hosts: Vec<BrokerUrl>, options: &Options) -> Result<Self> {
        if let Err(source) = Handle::try_current() {
            let why = "a connection must be opened inside a tokio runtime";
            return Err(Error::new(ErrorKind::Invalid, "connect", why).with_source(source));
        }
        let default_name = || format!("postrider {}", options.env.new_id());
        let name = options.name.clone().unwrap_or_else(default_name);
        check_connection_name(&name)?;
        let encrypted = hosts.first().filter(|first| first.is_encrypted);
        let encryption = encrypted.map(|first| Encryption::new(&options.tls, &first.host));
        Ok(Self {
            hosts,
            encryption: encryption.transpose()?,
            options: options.clone(),
            current: Arc::default(),
            connection_name: name,
            env: options.env.clone(),
        })
    }

    /// Returns [`Options::max_message_size`].
    #[must_use]
    pub const fn max_message_size(&self) -> Option<u64> {
        self.options.max_message_size
    }

    /// Opens a socket to the first node that accepts one, encrypted if the URL selects TLS.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the broker cannot be reached, and the errors of the TLS
    /// handshake.
    pub async fn connect(&self) -> Result<Box<dyn Stream>> {
        let handshake = |node: Node| async move { node.connect().await };
        Ok(self.log_in(1, &handshake).await?.1)
    }

    /// Runs `handshake` for each address of each host until one succeeds. Each has the connect timeout. The next one
    /// starts after a failure, or after 2 seconds without a result. Cancellation safe if `handshake` is.
    ///
    /// An `epoch` above 1 replaces a lost connection. Its node is tried last. Otherwise the transport's current node is
    /// tried first. Among several hosts, a node that reaches the majority of its cluster is preferred.
    ///
    /// # Errors
    ///
    /// If the credentials cannot be read, or no handshake succeeds. The message names the cause for each host.
    pub async fn open<C: Connection, F: Future<Output = Result<Arc<C>>>>(
        &self,
        epoch: u64,
        handshake: impl Fn(Node) -> F,
    ) -> Result<Arc<dyn Connection>> {
        let open = |node: Node| {
            let validity = node.password().and_then(Validity::of);
            let opening = handshake(node);
            async move {
                let connection: Arc<dyn Connection> = opening.await?;
                if let Some(validity) = validity {
                    keep_valid(&connection, self.options.clone(), validity);
                }
                if self.hosts.len() > 1 {
                    connection.status().set_other_nodes();
                    await_majority(&connection, &self.env, self.options.connect_timeout).await;
                }
                Ok(connection)
            }
        };
        let (position, connection) = self.log_in(epoch, &open).await?;
        connection.status().set_node(name(&self.hosts[position.host]));
        Ok(connection)
    }

    async fn log_in<T, F: Future<Output = Result<T>>>(
        &self,
        epoch: u64,
        handshake: &impl Fn(Node) -> F,
    ) -> Result<(Position, T)> {
        let read = || Secrets::read(&self.options, self.encryption.is_some());
        let secrets = Arc::new(read().await?);
        let refusal = match self.try_hosts(epoch, secrets.clone(), handshake).await {
            // The credentials may have changed since they were read, or between their two files. Only a lost connection
            // is retried by the caller.
            Err(error)
                if epoch == 1
                    && matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::Invalid) =>
            {
                error
            }
            outcome => return outcome,
        };
        match read().await {
            Ok(fresh) if fresh != *secrets => {
                self.try_hosts(epoch, Arc::new(fresh), handshake).await
            }
            _ => Err(refusal),
        }
    }

    async fn round(&self, secrets: Arc<Secrets>) -> Result<Round> {
        let (Some(tls), Some(first)) = (secrets.added_to(&self.options.tls), self.hosts.first())
        else {
            return Ok(Round { secrets, encryption: self.encryption.clone() });
        };
        let host = first.host.clone();
        // It reads the certificates of the platform.
        let encryption = spawn_blocking(move || Encryption::new(&tls, &host)).await;
        let encryption = encryption.map_err(|error| connect_error(error.into()))??;
        Ok(Round { secrets, encryption: Some(encryption) })
    }

    async fn try_hosts<T, F: Future<Output = Result<T>>>(
        &self,
        epoch: u64,
        secrets: Arc<Secrets>,
        handshake: &impl Fn(Node) -> F,
    ) -> Result<(Position, T)> {
        let round = &self.round(secrets).await?;
        let (current, is_after_loss) = (*lock(&self.current), epoch > 1);
        let mut hosts: Vec<_> = (0..self.hosts.len()).collect();
        rotate(&mut hosts, current.map(|it| it.host), is_after_loss);
        let mut attempts = Vec::new();
        for host in hosts {
            let attempt = async move {
                let mut addresses = self.resolve(&self.hosts[host]).await?;
                rotate(&mut addresses, current.map(|it| it.address), is_after_loss);
                self.try_addresses(round, host, addresses, handshake).await
            };
            attempts.push((name(&self.hosts[host]), attempt));
        }
        let (position, opened) = first_success(attempts).await.map_err(error_of_hosts)?;
        // A separate connection of a consumer does not move the transport.
        if is_after_loss || current.is_none() {
            *lock(&self.current) = Some(position);
        }
        Ok((position, opened))
    }

    async fn resolve(&self, host: &BrokerUrl) -> Result<Vec<SocketAddr>> {
        match timeout(self.options.connect_timeout, lookup_host((&*host.host, host.port))).await {
            Ok(addresses) => Ok(addresses.map_err(connect_error)?.collect()),
            Err(_) => {
                let why = "the host name was not resolved in time";
                Err(Error::new(ErrorKind::Unavailable, "connect", why))
            }
        }
    }

    async fn try_addresses<T, F: Future<Output = Result<T>>>(
        &self,
        round: &Round,
        host: usize,
        addresses: Vec<SocketAddr>,
        handshake: &impl Fn(Node) -> F,
    ) -> Result<(Position, T)> {
        let name = &self.hosts[host].host;
        let encryption = round.encryption.as_ref().map(|it| it.for_host(name)).transpose()?;
        let mut attempts = Vec::new();
        for address in addresses {
            let node = Node {
                host: name.clone(),
                address,
                secrets: round.secrets.clone(),
                encryption: encryption.clone(),
            };
            let attempt = async move {
                Ok((Position { host, address }, self.within_timeout(handshake(node)).await?))
            };
            attempts.push((address.to_string(), attempt));
        }
        first_success(attempts).await.map_err(error_of_addresses)
    }

    /// Limits the opening of a connection to the connect timeout.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] after the timeout, and the errors of `opening`.
    pub async fn within_timeout<T>(&self, opening: impl Future<Output = Result<T>>) -> Result<T> {
        timeout(self.options.connect_timeout, opening).await.map_err(|_| no_answer("connect"))?
    }
}

fn name(host: &BrokerUrl) -> String {
    shown(&host.host, Some(host.port))
}

/// Makes `current` the first item, or the last one if it `is_lost`.
fn rotate<T: PartialEq + Copy>(items: &mut [T], current: Option<T>, is_lost: bool) {
    if let Some(index) = items.iter().position(|item| Some(*item) == current) {
        items.rotate_left(index + usize::from(is_lost));
    }
}

#[cfg(test)]
mod tests;

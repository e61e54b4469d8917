//! Finds the server to use among the hosts of a URL.

use std::{
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::select_all, stream::FuturesUnordered};
use postrider_core::{
    Error, ErrorKind, Escaped, Result,
    connection::{Login, SecretSources},
};
use tokio::{
    net::lookup_host,
    sync::watch,
    time::{sleep, timeout},
};
use tokio_postgres::{
    Config,
    config::{Host, SslMode},
};

use crate::{
    connection::{CONNECT_TIMEOUT, Connection},
    error::Failure,
    tls::{Connector, Tls},
    url::{Target, Url},
};

/// How long a silent host or address delays the next one.
const HEAD_START: Duration = Duration::from_secs(1);

/// While a host is silent, a standby may be promoted, or a name may get another address.
const SEARCH_AGAIN: Duration = Duration::from_secs(3);

struct Endpoint {
    host: Host,
    address: Option<IpAddr>,
    port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Tcp(name) => write!(f, "{name}:{}", self.port),
            #[cfg(unix)]
            Host::Unix(folder) => write!(f, "{}:{}", folder.display(), self.port),
        }
    }
}

/// The last failure of each host.
type Failures = watch::Sender<Vec<Option<Failure>>>;

/// What one attempt presents to all hosts.
struct Secrets {
    login: Login,
    tls: Tls,
}

/// The hosts of a URL.
pub struct Hosts {
    config: Config,
    tls: Connector,
    sources: Arc<SecretSources>,
    target: Target,
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that was used last. It is tried first.
    current: AtomicUsize,
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosts").field("target", &self.target).finish_non_exhaustive()
    }
}

impl Hosts {
    /// Prepares connections, and reads the certificates.
    ///
    /// # Errors
    ///
    /// `Invalid` if hosts and ports do not match, and the errors of the certificates.
    pub fn new(url: &Url) -> Result<Self> {
        let config = url.config.clone();
        let (hosts, addresses) = (config.get_hosts(), config.get_hostaddrs());
        let (count, ports) = (hosts.len().max(addresses.len()), config.get_ports());
        let fits = |length| length == 0 || length == count;
        if count == 0
            || !fits(hosts.len())
            || !fits(addresses.len())
            || !(ports.len() == 1 || fits(ports.len()))
        {
            let reason =
                "the URL needs a host, and for each `host` at most one `port` and one `hostaddr`";
            return Err(Error::new(ErrorKind::Invalid, "connect", reason));
        }
        let endpoint = |index: usize| Endpoint {
            host: hosts
                .get(index)
                .cloned()
                .unwrap_or_else(|| Host::Tcp(addresses[index].to_string())),
            address: addresses.get(index).copied(),
            port: ports.get(index).or(ports.first()).copied().unwrap_or(5432),
        };
        let endpoints = (0..count).map(endpoint).collect();
        Ok(Self {
            config,
            tls: Connector::new(url)?,
            sources: Arc::new(url.secrets.clone()),
            target: url.target,
            endpoints,
            current: AtomicUsize::new(0),
        })
    }

    /// Like [`new`](Self::new), and checks the files with the user and the password.
    ///
    /// # Errors
    ///
    /// Also `Invalid` for an unusable file, with the source by which `wait_for_broker` waits for a missing one.
    pub async fn checked(url: &Url) -> Result<Self> {
        SecretSources { callback: None, ..url.secrets.clone() }.login(CONNECT_TIMEOUT).await?;
        Self::new(url)
    }

    /// Connects to the first acceptable server, beginning with the last one that was. It reads the credentials and the
    /// certificates again. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The reason for each host, after the `connect_timeout` at the latest, 10 seconds by default.
    pub async fn connect(&self) -> Result<Connection, Failure> {
        let limit = self.config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        let unread = |error: Error| Failure::NotSent(error.kind(), error.message().to_owned());
        let login = self.sources.login(limit).await.map_err(unread)?;
        let identity = self.sources.identity(limit).await.map_err(unread)?;
        let (tls, unusable) = self.tls.current(identity).await.map_err(unread)?;
        let mut secrets = Secrets { login, tls };
        let mut result = self.connect_with(&secrets, limit).await;
        // The files may have changed since they were read, or between the two.
        if (self.sources.user_file.is_some() || self.sources.password_file.is_some())
            && result.as_ref().is_err_and(Failure::is_denial)
            && let Ok(fresh) = self.sources.login(limit).await
            && fresh != secrets.login
        {
            secrets.login = fresh;
            result = self.connect_with(&secrets, limit).await;
        }
        if let Some(error) = unusable {
            if let Err(Failure::Unreachable(reason) | Failure::NotSent(_, reason)) = &mut result {
                reason.push_str(&format!(
                    ". It has used the earlier certificates; {}",
                    error.message()
                ));
            } else {
                tracing::warn!(error = %Escaped(&error), "certificates unusable; the earlier ones stay in use");
            }
        }
        let mut connection = result?;
        connection.user = secrets.login.user.map(|user| (user, Arc::clone(&self.sources)));
        Ok(connection)
    }

    async fn connect_with(
        &self,
        secrets: &Secrets,
        limit: Duration,
    ) -> Result<Connection, Failure> {
        let failures = Failures::new(vec![None; self.endpoints.len()]);
        let searches = (0..3).map(|round| {
            let failures = &failures;
            Box::pin(async move {
                if round > 0 {
                    sleep(SEARCH_AGAIN * round).await;
                }
                self.search(secrets, failures).await
            })
        });
        // As in libpq, the timeout is that of one host.
        let limit = limit.saturating_add(HEAD_START * (self.endpoints.len() as u32 - 1));
        let found = timeout(limit, select_all(searches)).await.ok().and_then(|(found, ..)| found);
        found.ok_or_else(|| self.explain(&failures.borrow()))
    }

    async fn search(&self, secrets: &Secrets, failures: &Failures) -> Option<Connection> {
        let (first, count) = (self.current.load(Ordering::Relaxed), self.endpoints.len());
        let attempts = (first..count).chain(0..first).map(async |index| {
            let failure = match self.connect_to(&self.endpoints[index], secrets).await {
                Ok(connection) => return Some((index, connection)),
                Err(failure) => failure,
            };
            failures.send_modify(|failures| failures[index] = Some(failure));
            None
        });
        let (index, mut connection) = race(attempts.collect(), Option::is_some).await.pop()??;
        self.current.store(index, Ordering::Relaxed);
        connection.node = self.endpoints[index].to_string();
        Some(connection)
    }

    async fn connect_to(
        &self,
        endpoint: &Endpoint,
        secrets: &Secrets,
    ) -> Result<Connection, Failure> {
        let addresses = match (&endpoint.host, endpoint.address) {
            (Host::Tcp(name), None) => {
                let found = lookup_host((name.as_str(), endpoint.port)).await;
                let found = found.map_err(|error| Failure::cannot_connect(&error.to_string()))?;
                found.map(|address| Some(address.ip())).collect()
            }
            (_, address) => vec![address],
        };
        let configs: Vec<_> = addresses
            .into_iter()
            .map(|address| self.config_of(endpoint, address, &secrets.login))
            .collect();
        let attempts = configs.iter().map(|config| Connection::open(config, secrets.tls.clone()));
        let wants_writable = self.target != Target::ReadOnly;
        let is_wanted = |result: &Result<Connection, _>| {
            result.as_ref().is_ok_and(|connection| connection.is_writable == wants_writable)
        };
        let results = race(attempts.collect(), is_wanted).await;
        // An answer of a server explains more than an address at which none listens.
        let best = results.into_iter().max_by_key(|result| match result {
            Ok(_) => 3 + u8::from(is_wanted(result)),
            Err(failure) => u8::from(failure.is_from_server()) + u8::from(is_permanent(failure)),
        });
        let connection =
            best.ok_or_else(|| Failure::cannot_connect("the host has no address"))??;
        match (self.target, connection.is_writable) {
            (Target::Writable, false) => Err(Failure::cannot_connect("the server is read-only")),
            (Target::ReadOnly, true) => Err(Failure::cannot_connect("the server is not read-only")),
            _ => Ok(connection),
        }
    }

    /// tokio-postgres tries all hosts of a configuration in turn, and has no method that removes one.
    fn config_of(&self, endpoint: &Endpoint, address: Option<IpAddr>, login: &Login) -> Config {
        let (all, mut config) = (&self.config, Config::new());
        match &endpoint.host {
            Host::Tcp(name) => config.host(name),
            #[cfg(unix)]
            Host::Unix(folder) => config.host_path(folder),
        };
        config
            .port(endpoint.port)
            .ssl_mode(all.get_ssl_mode())
            .ssl_negotiation(all.get_ssl_negotiation())
            .channel_binding(all.get_channel_binding())
            .keepalives(all.get_keepalives())
            .keepalives_idle(all.get_keepalives_idle());
        match address {
            Some(address) => config.hostaddr(address),
            // A Unix socket has no TLS, and libpq ignores `sslmode` there.
            None => config.ssl_mode(SslMode::Disable),
        };
        login.user.as_deref().or(all.get_user()).map(|user| config.user(user));
        let password = login.password.as_deref().map(str::as_bytes);
        password.or(all.get_password()).map(|password| config.password(password));
        all.get_dbname().map(|name| config.dbname(name));
        all.get_options().map(|options| config.options(options));
        all.get_application_name().map(|name| config.application_name(name));
        all.get_tcp_user_timeout().map(|timeout| config.tcp_user_timeout(*timeout));
        all.get_keepalives_interval().map(|interval| config.keepalives_interval(interval));
        all.get_keepalives_retries().map(|retries| config.keepalives_retries(retries));
        config
    }

    fn explain(&self, failures: &[Option<Failure>]) -> Failure {
        let silent = Failure::cannot_connect("it does not respond");
        let failures: Vec<_> =
            failures.iter().map(|failure| failure.as_ref().unwrap_or(&silent)).collect();
        if let [failure] = failures[..] {
            return failure.clone();
        }
        let errors: Vec<_> = failures.iter().map(|failure| failure.explain("connect")).collect();
        let reasons = self.endpoints.iter().zip(&errors);
        let reasons = reasons.map(|(endpoint, error)| format!("{endpoint}: {}", error.message()));
        // A host that is down may accept the login later.
        let kind = if failures.iter().all(|failure| is_permanent(failure)) {
            errors[0].kind()
        } else {
            ErrorKind::Unavailable
        };
        Failure::NotSent(kind, reasons.collect::<Vec<_>>().join("; "))
    }
}

fn is_permanent(failure: &Failure) -> bool {
    !matches!(failure, Failure::Unreachable(_) | Failure::NotSent(ErrorKind::Unavailable, _))
}

/// Starts each attempt when the one before has ended or has had its head start. Returns the results up to the first wanted one.
async fn race<T>(attempts: Vec<impl Future<Output = T>>, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
    let (mut attempts, mut running) = (attempts.into_iter(), FuturesUnordered::new());
    let mut results = Vec::new();
    while !results.last().is_some_and(&is_wanted) {
        running.extend(attempts.next());
        match timeout(HEAD_START, running.next()).await {
            Ok(Some(result)) => results.push(result),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    results
}

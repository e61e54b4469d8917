//! The options of a console, its start and its end.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Escaped, Result, Transport};
use postrider_patterns::Store;
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    access::{self, Access},
    app::{App, Liveness},
    backend::Source,
    format::link,
    frame,
    listener::{Limited, Peer},
    token::Token,
};

/// How long the start waits for the broker and the store.
const START_WAIT: Duration = Duration::from_secs(2);

/// The options of a web console. See the [example](crate#example).
///
/// Broker and store are optional. Pages that need a missing one explain that.
///
/// # Limits
///
/// | limit | value |
/// |---|---|
/// | time to load a page | 10 seconds |
/// | time until a page reports the store as unavailable | 4 seconds |
/// | time for which the console keeps asking the services for their state, after the last page with it has closed | 1 minute |
/// | queues whose dead letters are kept as a summary | 4 |
/// | part of a dead letter's body that a page shows | 256 KiB |
/// | size of an edit | 16 MiB, and 127 levels of lists and maps |
/// | signed-in browsers | 1,000, each until it has been unused for 12 hours |
/// | open confirmations | 64 |
/// | connections | 128, for 60 seconds each |
///
/// Tasks and sagas are listed with the newest first. Sagas that are searched by ID, and failing ones, are in the order of their IDs.
/// So is everything in a store without indexes.
#[derive(Debug)]
#[must_use = "call start"]
pub struct Console {
    transport: Source<dyn Transport>,
    store: Source<dyn Store>,
    prefix: String,
    address: SocketAddr,
    access: access::Options,
    liveness: Liveness,
}

impl Default for Console {
    fn default() -> Self {
        Self::new()
    }
}

impl Console {
    /// The default of [`bind`](Self::bind), `127.0.0.1:7678`.
    pub const DEFAULT_ADDRESS: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7678);

    /// Creates a console without a broker and a store.
    pub const fn new() -> Self {
        Self {
            transport: Source::Absent,
            store: Source::Absent,
            prefix: String::new(),
            address: Self::DEFAULT_ADDRESS,
            access: access::Options {
                token: None,
                read_token: None,
                is_read_only: false,
                hosts: Vec::new(),
                base_path: String::new(),
                user_header: None,
            },
            liveness: Liveness(None),
        }
    }

    /// Sets the prefix of the services' names, which selects their tenant in the store while the console has no broker. Default: none.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets the broker. The transport needs the [`Naming`](postrider_patterns::Naming) of the services in its
    /// [`Defaults`](postrider_patterns::Defaults).
    pub fn transport(mut self, transport: &Arc<dyn Transport>) -> Self {
        self.transport = Source::Open(Arc::clone(transport));
        self
    }

    /// Sets the store, for sagas, events, projections and the outbox.
    pub fn store(mut self, store: &Arc<dyn Store>) -> Self {
        self.store = Source::Open(Arc::clone(store));
        self
    }

    /// As [`transport`](Self::transport), for a broker that may be down. The console calls `connect` every 2 seconds until
    /// it succeeds, and shows its error until then.
    pub fn transport_with<F, E>(mut self, connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Arc<dyn Transport>, E>> + Send + 'static,
        E: fmt::Display,
    {
        self.transport = Source::opened_by(connect);
        self
    }

    /// As [`transport_with`](Self::transport_with), for the store.
    pub fn store_with<F, E>(mut self, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Arc<dyn Store>, E>> + Send + 'static,
        E: fmt::Display,
    {
        self.store = Source::opened_by(open);
        self
    }

    /// Sets the address to listen on; port 0 selects a free one. The console has no TLS.
    /// Default: [`DEFAULT_ADDRESS`](Self::DEFAULT_ADDRESS).
    pub fn bind(mut self, address: impl Into<SocketAddr>) -> Self {
        self.address = address.into();
        self
    }

    /// Sets the token, which every page needs: 16 to 512 printable ASCII characters without spaces.
    /// Default: 256 random bits, new at each start. The [link](RunningConsole::link) has them.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.access.token = Some(Token::new(token.into()));
        self
    }

    /// Adds a host name by which browsers reach the console, such as that of a reverse proxy.
    /// Default: only `localhost` and IP addresses, which prevents DNS rebinding.
    pub fn allow_host(mut self, name: impl Into<String>) -> Self {
        self.access.hosts.push(name.into());
        self
    }

    /// Sets a second [token](Self::token), which shows every page and changes nothing. Default: none.
    pub fn read_token(mut self, token: impl Into<String>) -> Self {
        self.access.read_token = Some(Token::new(token.into()));
        self
    }

    /// Refuses all changes, with any token and for any user. Default: changes are possible.
    pub const fn read_only(mut self) -> Self {
        self.access.is_read_only = true;
        self
    }

    /// Sets the path below which browsers reach the console, such as `/postrider`. Default: the root.
    pub fn base_path(mut self, path: impl Into<String>) -> Self {
        self.access.base_path = path.into();
        self
    }

    /// Sets the header in which a proxy names its user, for the log of changes. It gives no rights. The proxy must replace
    /// what the browser has sent. Default: `X-Forwarded-User`.
    pub fn user_header(mut self, name: impl Into<String>) -> Self {
        self.access.user_header = Some(name.into());
        self
    }

    /// Lets `/health` answer with 503 while `is_live` returns `false`, so that a liveness probe restarts the process. The function
    /// runs for each such request, and must not block. Default: `/health` always answers with 200.
    pub fn live_while(mut self, is_live: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.liveness = Liveness(Some(Box::new(is_live)));
        self
    }

    /// Returns the routes below the [base path](Self::base_path), to merge into your application. Needs the feature `axum08`.
    ///
    /// Your middleware signs users in, and inserts an [`Operator`](crate::Operator) into each request. Requests without one are
    /// refused. Tokens, host names and the address do not apply. The log has the address of a client if the request has
    /// `ConnectInfo<SocketAddr>`. The console stops when the router is dropped.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) for a wrong option.
    ///
    /// # Panics
    ///
    /// Outside a Tokio runtime.
    #[cfg(feature = "axum08")]
    pub fn into_router<S: Clone + Send + Sync + 'static>(self) -> Result<axum::Router<S>> {
        let (access, stop) = (Access::new(None, self.access)?, CancellationToken::new());
        let paths = ["", "/", "/{*page}"].map(|path| access.base.join(path));
        let app = App::start(
            self.transport,
            self.store,
            self.prefix,
            access,
            self.liveness,
            stop.clone(),
        );
        let routes = frame::routes(app).layer(axum::Extension(Arc::new(stop.drop_guard())));
        let routes = axum::routing::any_service(routes);
        let paths = paths.iter().filter(|path| !path.is_empty());
        Ok(paths.fold(axum::Router::new(), |all, path| all.route(path, routes.clone())))
    }

    /// Starts to serve. Waits up to 2 seconds for the broker and the store, but also starts without them. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) for a wrong token, host name, path or header, and [`Unavailable`](ErrorKind::Unavailable) if the
    /// address is in use or belongs to another machine.
    pub async fn start(self) -> Result<RunningConsole> {
        let cannot_listen = |error| {
            let why = format!("cannot listen on {}: {error}. Choose another address", self.address);
            Error::new(ErrorKind::Unavailable, "console", why)
        };
        let listener = TcpListener::bind(self.address).await.map_err(cannot_listen)?;
        let address = listener.local_addr().map_err(cannot_listen)?;
        let access = Access::new(Some(address), self.access)?;
        let (token, home) = (access.token().clone(), access.base.join("/"));

        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let app = App::start(
            self.transport,
            self.store,
            self.prefix,
            access,
            self.liveness,
            stop.clone(),
        );
        let _ = timeout(START_WAIT, app.first_attempts()).await;
        let routes = frame::routes(app.clone()).into_make_service_with_connect_info::<Peer>();
        let server = axum::serve(Limited::new(listener, stop.clone()), routes)
            .with_graceful_shutdown(stop.cancelled_owned());
        let server = tokio::spawn(async move {
            if let Err(error) = server.await {
                tracing::error!(error = %Escaped(&error), "console failed");
            }
            app.changes_ended().await;
        });
        Ok(RunningConsole { address, home, token, server, guard })
    }
}

/// A console that serves requests until it is stopped or dropped.
#[derive(Debug)]
#[must_use = "the console stops when it is dropped"]
pub struct RunningConsole {
    address: SocketAddr,
    home: String,
    token: Token,
    server: JoinHandle<()>,
    guard: DropGuard,
}

impl RunningConsole {
    /// The address on which the console listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL of the overview, without the token.
    #[must_use]
    pub fn url(&self) -> String {
        let mut address = self.address;
        match address {
            _ if !address.ip().is_unspecified() => {}
            SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        }
        format!("http://{address}{}", self.home)
    }

    /// The URL with the token, which signs a browser in. Keep it out of logs.
    #[must_use]
    pub fn link(&self) -> String {
        link(&self.url(), &[("token", self.token.reveal())])
    }

    /// Closes all connections, and waits for the changes that have begun. The transport and the store stay open. If the
    /// future is dropped, the changes continue.
    pub async fn stop(self) {
        drop(self.guard);
        let _ = self.server.await;
    }
}

//! The broker or the store, which may be absent, or down at the start.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use postrider_core::Escaped;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

type Open<T> = Box<dyn Fn() -> BoxFuture<'static, Result<Arc<T>, String>> + Send + Sync>;

pub(crate) enum Source<T: ?Sized> {
    Absent,
    Open(Arc<T>),
    Later(Open<T>),
}

impl<T: ?Sized + 'static> Source<T> {
    pub(crate) fn opened_by<F, E>(open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Arc<T>, E>> + Send + 'static,
        E: fmt::Display,
    {
        Self::Later(Box::new(move || open().map_err(|error| error.to_string()).boxed()))
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for Source<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("Absent"),
            Self::Open(open) => open.fmt(f),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}

/// Why a backend cannot be used.
#[derive(Debug, Clone)]
pub(crate) enum Missing {
    Absent,
    Connecting,
    Failed(String),
}

pub(crate) struct Backend<T: ?Sized>(watch::Receiver<Result<Arc<T>, Missing>>);

impl<T: ?Sized + Send + Sync + 'static> Backend<T> {
    pub(crate) fn start(name: &'static str, source: Source<T>, stop: &CancellationToken) -> Self {
        let (state, receiver) = watch::channel(Err(Missing::Connecting));
        match source {
            Source::Absent => drop(state.send(Err(Missing::Absent))),
            Source::Open(open) => drop(state.send(Ok(open))),
            Source::Later(open) => {
                tokio::spawn(stop.clone().run_until_cancelled_owned(connect(name, open, state)));
            }
        }
        Self(receiver)
    }

    pub(crate) fn get(&self) -> Result<Arc<T>, Missing> {
        self.0.borrow().clone()
    }

    pub(crate) async fn first_attempt(&self) {
        let _ = self.0.clone().wait_for(|state| !matches!(state, Err(Missing::Connecting))).await;
    }
}

/// Transports and stores restore their connections, so one success is enough.
async fn connect<T: ?Sized>(
    name: &str,
    open: Open<T>,
    state: watch::Sender<Result<Arc<T>, Missing>>,
) {
    loop {
        let silent = |_| Err(format!("no response within {} s", ATTEMPT_TIMEOUT.as_secs()));
        match timeout(ATTEMPT_TIMEOUT, open()).await.unwrap_or_else(silent) {
            Ok(open) => return drop(state.send(Ok(open))),
            Err(error) => {
                let previous = state.send_replace(Err(Missing::Failed(error.clone())));
                if matches!(previous, Err(Missing::Connecting)) {
                    tracing::warn!(error = %Escaped(&error), "cannot reach the {name}; retrying");
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

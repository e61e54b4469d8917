use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result, Transport};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Rejection, Versioned,
    current_value::{Check, CurrentValue, ReaderState},
    reader_task::{FIRST_RETRY, ReaderTask},
    rejected::RejectionEntry,
    wire::Setting,
};
use crate::{
    background::spawn_boxed,
    io::{BackgroundPublisher, BroadcastListener, Need},
    message::check_name_part,
    middleware::Defaults,
};

/// The current value of a setting in this instance. Clones share their state, and dropping the last clone stops the
/// reader.
#[derive(Debug)]
pub struct Config<T> {
    values: watch::Receiver<Option<Arc<Versioned<T>>>>,
    state: Arc<ReaderState>,
    instance: Arc<str>,
    _stop: Arc<DropGuard>,
}

impl<T> Clone for Config<T> {
    fn clone(&self) -> Self {
        Self {
            values: self.values.clone(),
            state: Arc::clone(&self.state),
            instance: Arc::clone(&self.instance),
            _stop: Arc::clone(&self._stop),
        }
    }
}

/// Counters of a [`Config`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ConfigStats {
    /// Applied values.
    pub applied: u64,
    /// Values that could not be decoded or failed a check.
    pub rejected: u64,
    /// Values that were older than the last handled one.
    pub stale: u64,
    /// Messages that are not values, or have no valid version.
    pub invalid: u64,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Config<T> {
    /// Returns a builder for the setting `name` of `service`. The name must not contain a dot.
    pub fn builder(service: impl Into<String>, name: impl Into<String>) -> ConfigBuilder<T> {
        ConfigBuilder {
            service: service.into(),
            name: name.into(),
            initial: None,
            checks: Vec::new(),
            instance: None,
            refresh: Duration::from_secs(60),
        }
    }
}

impl<T> Config<T> {
    /// Returns the current value, if any.
    #[must_use]
    pub fn current(&self) -> Option<Arc<Versioned<T>>> {
        self.values.borrow().clone()
    }

    /// Returns a receiver of the current value. It may skip intermediate values.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Versioned<T>>>> {
        self.values.clone()
    }

    /// Waits until there is a value, which can be the default. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Closed`] if the transport was closed.
    pub async fn ready(&self) -> Result<Arc<Versioned<T>>> {
        let mut values = self.values.clone();
        let value = values.wait_for(Option::is_some).await.ok().and_then(|value| value.clone());
        value.ok_or_else(|| Error::new(ErrorKind::Closed, "config", "the transport was closed"))
    }

    /// Returns the rejection of the newest value, or `None` if it was applied.
    #[must_use]
    pub fn rejection(&self) -> Option<Rejection> {
        self.state.lock().1.clone()
    }

    /// Returns the name of this instance.
    #[must_use]
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> ConfigStats {
        self.state.lock().0
    }
}

/// Builds a [`Config`].
#[must_use = "call start"]
pub struct ConfigBuilder<T> {
    service: String,
    name: String,
    initial: Option<T>,
    checks: Vec<Arc<Check<T>>>,
    instance: Option<String>,
    refresh: Duration,
}

impl<T> fmt::Debug for ConfigBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigBuilder")
            .field("service", &self.service)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ConfigBuilder<T> {
    /// Sets the value that is used until a value is published. It has version 0. Default: none.
    pub fn default_value(mut self, value: T) -> Self {
        self.initial = Some(value);
        self
    }

    /// Adds a check. Values that fail it, or make it panic, are rejected, and the last valid value applies. Until a new one is
    /// published, each service on the connection reports a problem, but stays ready.
    pub fn check<F>(mut self, check: F) -> Self
    where
        F: Fn(&T) -> Result<(), String> + Send + Sync + 'static,
    {
        self.checks.push(Arc::new(check));
        self
    }

    /// Sets the name in [reports](super::ConfigPublisher::reports), such as an
    /// [`Announcer::id`](crate::discovery::Announcer::id). Default: a random ID.
    pub fn instance(mut self, id: impl Into<String>) -> Self {
        self.instance = Some(id.into());
        self
    }

    /// Sets the interval for reading the retained value again, in case a message was missed: 1 second to 1 day. It
    /// varies randomly by up to 10 %. Default: 1 minute.
    pub fn refresh(mut self, interval: Duration) -> Self {
        self.refresh = interval;
        self
    }

    /// Applies the retained value, and new values from then on. Takes about 1 second if no value was published, and
    /// up to 3 seconds if other readers hold the retained value. While a node is down, it takes 2 seconds, or up to 10 if
    /// no other node has a value. Cancellation safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for a name or interval out of range, or a default that fails a check.
    /// - [`ErrorKind::Unavailable`] if the value is rejected, and the earlier ones cannot be read within 10 seconds.
    /// - Errors of [`Transport::declare`], [`Transport::consumer`] and [`Transport::publisher`].
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Config<T>> {
        const REFRESH: std::ops::RangeInclusive<Duration> =
            Duration::from_secs(1)..=Duration::from_secs(24 * 60 * 60);
        let Defaults { naming, codec, .. } = Defaults::of(transport);
        let setting = Setting::new(self.service, self.name, naming)?;
        let instance = self.instance.unwrap_or_else(|| transport.env().new_id().to_string());
        check_name_part("instance", &instance)?;
        let invalid = |why: String| Error::new(ErrorKind::Invalid, "config", why);
        if !REFRESH.contains(&self.refresh) {
            return Err(invalid("the refresh interval must be from 1 second to 1 day".to_owned()));
        }
        if let Some(initial) = &self.initial {
            let checked = self.checks.iter().try_for_each(|check| check(initial));
            checked
                .map_err(|reason| invalid(format!("the default value fails a check: {reason}")))?;
        }
        let initial = self.initial.map(|value| Arc::new(Versioned { version: 0, value }));
        let (sender, values) = watch::channel(initial);
        let state = Arc::new(ReaderState::default());
        let queue = setting.queue_of("reader", &transport.env().new_id().to_string());
        Need::CONFIGURATION.check(&**transport)?;
        let listener = BroadcastListener::start(
            transport,
            setting.naming(),
            setting.reader_topology(&queue),
            &queue,
        )
        .await?;
        let background = BackgroundPublisher::start(transport).await?;
        let stop = CancellationToken::new();
        let guard = Arc::new(stop.clone().drop_guard());
        let mut reader_task = ReaderTask {
            current_value: CurrentValue::new(sender, self.checks, Arc::clone(&state)),
            rejected: RejectionEntry::new(transport, queue),
            transport: Arc::clone(transport),
            setting,
            instance: instance.clone(),
            codec,
            refresh: self.refresh,
            retry_delay: FIRST_RETRY,
            is_consistent: false,
            background,
            listener,
            stop,
        };
        reader_task.read_retained().await?;
        spawn_boxed(reader_task.run());
        Ok(Config { values, state, instance: instance.into(), _stop: guard })
    }
}

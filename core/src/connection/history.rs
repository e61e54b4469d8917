//! What the attempts to reconnect contribute to the health, the events and the log.

use std::time::Duration;

use tokio::time::Instant;

use crate::{ConnectionState, Error, ErrorKind, Escaped, Health, TransportEvent};

/// The default of `refusal_timeout`.
pub const REFUSAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a limit that has ended a connection explains errors. Longer than the default pause between two connections.
const LIMIT_MEMORY: Duration = Duration::from_secs(30);

/// Whether an attempt to connect fails until an operator changes something, such as the credentials. Other errors are
/// outages, which include the limits of a broker.
#[must_use]
pub fn is_refusal(error: &Error) -> bool {
    !error.is_retryable()
}

#[derive(Debug)]
pub struct History {
    url: String,
    refusal_timeout: Duration,
    /// The node of the latest connection.
    node: Option<String>,
    /// The error of the latest attempt, or the limit that has ended its connection.
    error: Option<String>,
    /// The start of an unbroken series of refusals.
    refused_since: Option<Instant>,
    is_refused: bool,
    /// The last limit for which the broker has ended a connection, and when.
    limit: Option<(String, Instant)>,
}

impl History {
    /// `url` is logged, and must not contain a password.
    #[must_use]
    pub const fn new(url: String, refusal_timeout: Duration) -> Self {
        Self {
            url,
            refusal_timeout,
            node: None,
            error: None,
            refused_since: None,
            is_refused: false,
            limit: None,
        }
    }

    /// Returns an event if an earlier connection had another node.
    pub fn connected(&mut self, node: Option<&str>) -> Option<TransportEvent> {
        (self.error, self.refused_since, self.is_refused) = (None, None, false);
        let before = std::mem::replace(&mut self.node, node.map(str::to_owned))?;
        let node = node.filter(|node| *node != before)?;
        Some(TransportEvent::NodeChanged { node: node.to_owned() })
    }

    /// Logs an attempt in which all hosts have failed. Returns an event when refusals have lasted for the timeout.
    pub fn failed(&mut self, error: &Error, now: Instant) -> Option<TransportEvent> {
        let (url, timeout, was_refused) = (&self.url, self.refusal_timeout, self.is_refused);
        tracing::warn!(error = %Escaped(error), url, "cannot reconnect; retrying");
        self.error = Some(error.message().to_owned());
        self.refused_since = is_refusal(error).then(|| self.refused_since.unwrap_or(now));
        self.is_refused = self.refused_since.is_some_and(|since| now - since >= timeout);
        if was_refused || !self.is_refused {
            return None;
        }
        tracing::error!(
            error = %Escaped(error), refused_for = ?timeout, url,
            "connections are refused; check the credentials and the permissions"
        );
        Some(TransportEvent::Refused { cause: error.message().to_owned() })
    }

    /// Adds the cause of the last failed attempt to the error of an operation that has waited for a connection.
    #[must_use]
    pub fn explain(&self, error: Error) -> Error {
        let error = error.with_context("url", &*self.url);
        match &self.error {
            Some(cause) => error.with_context("cause", cause),
            None => error,
        }
    }

    /// Records that the broker has ended a connection because of a limit, such as that on the channels of a user.
    pub fn reached_limit(&mut self, cause: String, now: Instant) {
        self.error = Some(cause.clone());
        self.limit = Some((cause, now));
    }

    /// Adds a recent limit to an error that it may have caused. Operations are repeated on the next connection, because
    /// other clients may free their share. Those that give up have seen only lost connections.
    #[must_use]
    pub fn name_limit(&self, error: Error, now: Instant) -> Error {
        let is_outage = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::TimedOut);
        match &self.limit {
            Some((cause, time))
                if is_outage
                    && now < *time + LIMIT_MEMORY
                    && !error.to_string().contains(cause) =>
            {
                error.with_context("limit", cause)
            }
            _ => error,
        }
    }

    #[must_use]
    pub fn add_to(&self, mut health: Health) -> Health {
        match health.state {
            ConnectionState::Connected | ConnectionState::Blocked => {
                health.node.clone_from(&self.node);
            }
            ConnectionState::Reconnecting => {
                health.connect_error.clone_from(&self.error);
                health.is_refused = self.is_refused;
            }
            ConnectionState::Closed => {}
        }
        health
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing::{Event, Level, Subscriber};
    use tracing_subscriber::{
        Layer,
        layer::{Context, SubscriberExt},
    };

    use super::*;
    use crate::Env;

    struct Levels(Arc<Mutex<Vec<Level>>>);

    impl<S: Subscriber> Layer<S> for Levels {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().unwrap().push(*event.metadata().level());
        }
    }

    fn health(history: &History) -> Health {
        history.add_to(Health::new(ConnectionState::Reconnecting, Vec::new()))
    }

    #[test]
    fn only_unbroken_refusals_last_and_are_logged_as_one_error() {
        use ErrorKind::{
            Internal, Invalid, NotFound, Rejected, TimedOut, Unauthorized, Unavailable, Unsupported,
        };
        let levels = Arc::<Mutex<Vec<Level>>>::default();
        let subscriber = tracing_subscriber::registry().with(Levels(levels.clone()));
        let _logging = tracing::subscriber::set_default(subscriber);
        let (start, mut history) = (Env::system().now(), History::new("a".into(), REFUSAL_TIMEOUT));
        for (second, kind, is_refused, has_event) in [
            (0, Unavailable, false, false),
            (100, Rejected, false, false),
            (200, TimedOut, false, false),
            (1000, Unavailable, false, false),
            (1001, Unauthorized, false, false),
            (1060, NotFound, false, false),
            (1061, Unauthorized, true, true),
            (1062, Invalid, true, false),
            (1063, Unavailable, false, false),
            (1064, Unsupported, false, false),
            (1124, Internal, true, true),
        ] {
            let error = Error::new(kind, "connect", format!("cause {second}"));
            let event = history.failed(&error, start + Duration::from_secs(second));
            let health = health(&history);
            assert_eq!((health.is_refused, event.is_some()), (is_refused, has_event), "{second}");
            assert_eq!(health.connect_error, Some(format!("cause {second}")));
            let logged = std::mem::take(&mut *levels.lock().unwrap());
            assert_eq!(logged, [Level::WARN, Level::ERROR][..=usize::from(has_event)], "{second}");
        }
        history.connected(None);
        assert_eq!((health(&history).is_refused, health(&history).connect_error), (false, None));
    }

    #[test]
    fn names_a_recent_limit_in_errors_that_it_can_cause() {
        let (now, mut history) = (Env::system().now(), History::new("a".into(), REFUSAL_TIMEOUT));
        history.reached_limit("4 channels".into(), now);
        assert_eq!(health(&history).connect_error.as_deref(), Some("4 channels"));
        history.connected(None);
        for (kind, time, is_named) in [
            (ErrorKind::Unavailable, now, true),
            (ErrorKind::NotFound, now, false),
            (ErrorKind::Unavailable, now + LIMIT_MEMORY, false),
        ] {
            let error = history.name_limit(Error::new(kind, "declare", "failed"), time);
            assert_eq!(error.to_string().contains("4 channels"), is_named, "{kind:?}");
        }
    }

    #[test]
    fn reports_each_change_of_the_node() {
        let mut history = History::new("a".into(), REFUSAL_TIMEOUT);
        let changed = TransportEvent::NodeChanged { node: "b:1".to_owned() };
        let events = ["a:1", "a:1", "b:1"].map(|node| history.connected(Some(node)));
        assert_eq!(events, [None, None, Some(changed)]);
        assert_eq!(health(&history).node, None);
    }
}

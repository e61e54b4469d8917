use std::{borrow::Cow, time::Duration};

use postrider_core::{HeaderValue, Headers, clamp_setting};
use serde::Serialize;

use crate::{
    codec::fingerprint,
    consumer::{Context, Outgoing},
    message::headers,
    version,
};

/// Longer timeouts are reduced to it.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Options of a call.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct CallOptions {
    /// The timeout, at most a day. Default: the timeout of the client.
    pub timeout: Option<Duration>,
    /// The context of the handler that makes the call; see [`within`](Self::within). Default: none.
    pub parent: Option<Context>,
    /// Whether to send the request again, until the timeout, if its outcome is unknown. The server
    /// returns the stored reply if it has handled the request. Default:
    /// [`Request::IDEMPOTENT`](crate::Request::IDEMPOTENT), and false for calls by name.
    pub idempotent: Option<bool>,
    /// Identifies the request, so that the server handles it once. Default: a new key for each
    /// idempotent call, and none for other calls.
    pub idempotency_key: Option<String>,
    /// Additional headers of the request. Default: none.
    pub headers: Headers,
}

impl CallOptions {
    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets [`parent`](Self::parent).
    ///
    /// The call belongs to the conversation of the handler's message, and is cancelled with the
    /// handler. It ends before the handler's deadline, to leave time for the reply: 50
    /// milliseconds, or a tenth of the remaining time if that is less.
    #[must_use]
    pub fn within(mut self, context: &Context) -> Self {
        self.parent = Some(context.clone());
        self
    }

    /// Sets [`idempotent`](Self::idempotent).
    #[must_use]
    pub const fn idempotent(mut self, idempotent: bool) -> Self {
        self.idempotent = Some(idempotent);
        self
    }

    /// Sets [`idempotency_key`](Self::idempotency_key). Clients with the same name share their
    /// keys.
    ///
    /// A key that was used with another input, or for another entity, is refused with [`KEY_REUSED`](crate::codes::KEY_REUSED).
    #[must_use]
    pub fn with_idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Adds a [header](Self::headers).
    #[must_use]
    pub fn with_header(
        mut self,
        name: impl Into<Cow<'static, str>>,
        value: impl Into<HeaderValue>,
    ) -> Self {
        self.headers.set(name, value);
        self
    }

    pub(crate) fn with_version(mut self, version: u32) -> Self {
        version::header::write(&mut self.headers, version);
        self
    }

    /// Lets the server compare the input with that of an earlier request with the same key.
    pub(crate) fn with_input<P: Serialize + ?Sized>(mut self, input: &P) -> Self {
        let key = self.idempotency_key.as_deref();
        if let Some(hash) = key.and_then(|key| fingerprint(key.as_bytes(), input)) {
            self.headers.set(headers::FINGERPRINT, hash.simple().to_string());
        }
        self
    }

    /// Gives the command of a handler the same key in each run of that handler, unless it has one.
    pub(crate) fn derive_key(&mut self, command: &impl Serialize) -> Option<Outgoing> {
        let parent = self.parent.as_ref().filter(|_| self.idempotency_key.is_none())?;
        let outgoing = parent.outgoing(&("command", &self.headers, command))?;
        self.idempotency_key = Some(outgoing.key().to_string());
        self.headers.set(headers::DERIVED_KEY, true);
        Some(outgoing)
    }

    pub(super) fn effective_timeout(&self, default: Duration) -> Duration {
        let timeout = self.timeout.unwrap_or(default);
        let timeout = clamp_setting("timeout of a call", timeout, Duration::ZERO..=MAX_TIMEOUT);
        let remaining = self.parent.as_ref().and_then(Context::time_to_reply);
        remaining.map_or(timeout, |remaining| timeout.min(remaining))
    }
}

//! The error that handlers return, which also reports bodies that cannot be decoded.

use std::{borrow::Cow, error::Error, fmt, io, iter::successors, ops::Deref, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    DomainError, EarlierRuns, ErrorClass, PublishError, RefusedEffect, RpcError, SagaEnded,
    SagaError, StreamError, class_of, codes,
    domain::Detail,
    fault::{Fault, INTERNAL_REPLY, OUTAGE_REPLY, SEE_LOG},
    source::Source,
    task::TaskError,
    text::{chain, truncate},
};
use crate::codec::CodecError;

const MAX_STORED_BYTES: usize = 16 * 1024;

/// The error of a handler: a class, a code for programs, and a message for people.
///
/// Every error that converts into `Box<dyn Error + Send + Sync>` converts into it by `?`, for example that of `anyhow`.
/// An error of Postrider keeps its class and code, also if it is the source of another error. All others are
/// [`ErrorClass::Internal`]. The message includes all sources.
///
/// In the other direction, `?` converts it into `Box<dyn Error>`. For `Box<dyn Error + Send + Sync>` and `anyhow::Error`,
/// call [`into_std`](Self::into_std) first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandlerError {
    class: ErrorClass,
    code: Cow<'static, str>,
    message: Cow<'static, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retry_after: Option<Duration>,
    /// Whether a service is at fault although the class blames the input. Stored tasks and sagas keep it for HTTP clients.
    #[serde(default, rename = "internal", skip_serializing_if = "std::ops::Not::not")]
    is_internal: bool,
    #[serde(default, skip_serializing_if = "EarlierRuns::is_none")]
    earlier_runs: EarlierRuns,
    /// Not stored, because work that has ended with this error no longer waits.
    #[serde(skip)]
    is_outage: bool,
    #[serde(skip)]
    detail: Option<Detail>,
    #[serde(skip)]
    source: Source,
    #[serde(skip)]
    handling: Handling,
    #[serde(skip)]
    is_postponed: bool,
    /// A larger type would make Clippy report the size of many results.
    #[serde(skip)]
    retries: u16,
}

/// How far the message of an error has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Handling {
    #[default]
    Begun,
    /// It has returned to its queue.
    Released,
    NotBegun,
}

impl HandlerError {
    /// Creates an error with the text of the class as its code.
    pub fn new(class: ErrorClass, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            class,
            code: Cow::Borrowed(class.as_str()),
            message: message.into(),
            retry_after: None,
            is_internal: false,
            is_outage: false,
            detail: None,
            source: Source::default(),
            handling: Handling::Begun,
            earlier_runs: EarlierRuns::None,
            is_postponed: false,
            retries: 0,
        }
    }

    /// Creates a [`Transient`](ErrorClass::Transient) error.
    pub fn transient(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Transient, message)
    }

    /// Creates a [`Throttled`](ErrorClass::Throttled) error.
    pub fn throttled(message: impl Into<Cow<'static, str>>, retry_after: Duration) -> Self {
        Self::new(ErrorClass::Throttled, message).with_retry_after(retry_after)
    }

    /// Makes a worker or subscription handle the message again after `delay`. This is no failure: it uses up neither a
    /// retry nor the delivery limit, however often it happens, and earlier failures stay counted.
    ///
    /// The message waits in the broker, and loses its time to live. In an ordered or ephemeral subscription it waits in the
    /// process, and later events of an ordered key wait behind it. RPC methods and saga steps cannot wait: there it is a
    /// [`throttled`](Self::throttled) error with the code [`POSTPONED`](codes::POSTPONED). A projection treats it as any
    /// other error.
    ///
    /// # Example
    ///
    /// ```
    /// use std::time::Duration;
    /// use postrider::HandlerError;
    ///
    /// fn collect(is_ready: bool) -> Result<(), HandlerError> {
    ///     if !is_ready {
    ///         return Err(HandlerError::postpone(Duration::from_secs(600)));
    ///     }
    ///     Ok(())
    /// }
    ///
    /// assert_eq!(collect(false).unwrap_err().postponed(), Some(Duration::from_secs(600)));
    /// ```
    #[must_use]
    pub fn postpone(delay: Duration) -> Self {
        let error = Self::throttled(format!("the handler asks to wait for {delay:?}"), delay);
        Self { is_postponed: true, ..error.with_code(codes::POSTPONED) }
    }

    /// Creates a [`Conflict`](ErrorClass::Conflict) error.
    pub fn conflict(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Conflict, message)
    }

    /// Creates an [`Invalid`](ErrorClass::Invalid) error.
    pub fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Invalid, message)
    }

    /// Creates a [`Rejected`](ErrorClass::Rejected) error with a code such as `OUT_OF_STOCK`.
    pub fn rejected(
        code: impl Into<Cow<'static, str>>,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::new(ErrorClass::Rejected, message).with_code(code)
    }

    /// Creates a [`Rejected`](ErrorClass::Rejected) error that RPC callers receive by
    /// [`RpcError::domain`].
    pub fn domain<E: DomainError>(error: E) -> Self {
        let mut rejected = Self::rejected(error.code(), error.to_string());
        rejected.detail = Some(Detail::new(error));
        rejected
    }

    /// Creates a [`NotFound`](ErrorClass::NotFound) error.
    pub fn not_found(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::NotFound, message)
    }

    /// Creates an [`Unauthorized`](ErrorClass::Unauthorized) error.
    pub fn unauthorized(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Unauthorized, message)
    }

    /// Creates an [`Unsupported`](ErrorClass::Unsupported) error.
    pub fn unsupported(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Unsupported, message)
    }

    /// Creates an [`Internal`](ErrorClass::Internal) error. RPC callers do not see its message by
    /// default.
    pub fn internal(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorClass::Internal, message)
    }

    /// The error with which another service has answered.
    pub(crate) fn of_reply(class: ErrorClass, code: String, message: String) -> Self {
        let fault = Fault::of_reply(class, &code, &message);
        Self::new(class, message).with_code(code).blaming(fault)
    }

    /// An error of a store that is known to be no fault of the message.
    pub(crate) fn outage(message: String) -> Self {
        Self::new(ErrorClass::Unavailable, message).blaming(Fault::Outage)
    }

    fn blaming(self, fault: Fault) -> Self {
        Self { is_internal: fault == Fault::Service, is_outage: fault == Fault::Outage, ..self }
    }

    /// Returns what is stored of this error, with a code and a message that `shorten` has cut.
    pub(crate) fn abridged(&self, shorten: impl Fn(&str) -> String) -> Self {
        let error = Self::new(self.class, shorten(&self.message)).with_code(shorten(&self.code));
        Self { is_internal: self.is_internal, earlier_runs: self.earlier_runs, ..error }
    }

    pub(crate) const fn earlier_runs(&self) -> EarlierRuns {
        self.earlier_runs
    }

    pub(crate) fn after(self, runs: EarlierRuns) -> Self {
        Self { earlier_runs: self.earlier_runs.max(runs), ..self }
    }

    /// For the testkit: marks the error of a step that has failed before.
    #[doc(hidden)]
    #[must_use]
    pub fn after_failed_run(self) -> Self {
        self.after(EarlierRuns::Failed)
    }

    /// For the testkit: whether it rejects a step that has not run before. Such a step needs no undo.
    #[doc(hidden)]
    #[must_use]
    pub fn rules_out_effects(&self) -> bool {
        self.class == ErrorClass::Rejected && self.earlier_runs.is_none()
    }

    /// Adds a sentence to the message.
    pub(crate) fn advised(&self, advice: &str) -> Self {
        Self { message: format!("{}. {advice}", self.message).into(), ..self.clone() }
    }

    /// Cuts a message that is too long for each entry of a journal.
    pub(crate) fn within_limit(mut self) -> Self {
        for text in [&mut self.message, &mut self.code] {
            if text.len() > MAX_STORED_BYTES {
                *text = truncate(text, MAX_STORED_BYTES).into_owned().into();
            }
        }
        self
    }

    pub(crate) fn undecodable(error: &(dyn Error + 'static)) -> Self {
        match error.downcast_ref() {
            Some(CodecError::UnknownVersion { .. }) => {
                Self::unsupported(chain(error)).with_code(codes::UNKNOWN_VERSION)
            }
            _ => Self::invalid(chain(error)).with_code(codes::UNDECODABLE),
        }
    }

    pub(crate) fn malformed(reason: &str) -> Self {
        Self::invalid(format!("the message is malformed: {reason}")).with_code(codes::MALFORMED)
    }

    pub(crate) fn panicked(message: &str) -> Self {
        Self::internal(format!("the handler panicked: {message}")).with_code(codes::PANIC)
    }

    pub(crate) fn timed_out(timeout: Duration) -> Self {
        let message = format!("the handler exceeded its timeout of {timeout:?}");
        Self::new(ErrorClass::DeadlineExceeded, message).with_code(codes::HANDLER_TIMEOUT)
    }

    pub(crate) fn released() -> Self {
        let message = "a middleware returned the message to its queue";
        let mut error = Self::new(ErrorClass::Cancelled, message).with_code(codes::RELEASED);
        error.handling = Handling::Released;
        error
    }

    /// As [`released`](Self::released), for brokers that count a release as a failure.
    pub(crate) fn released_as_copy() -> Self {
        Self { is_postponed: true, ..Self::released().with_retry_after(Duration::ZERO) }
    }

    /// The error of a task whose time to live has ended. No retry policy applies to it.
    pub(crate) fn expired() -> Self {
        let error =
            Self::new(ErrorClass::DeadlineExceeded, "the task expired before a worker started it");
        Self { handling: Handling::NotBegun, ..error.with_code(codes::EXPIRED) }
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.handling == Handling::NotBegun && self.code() == codes::EXPIRED
    }

    pub(crate) fn not_handled(message: impl Into<Cow<'static, str>>) -> Self {
        let mut error = Self::new(ErrorClass::Throttled, message).with_code(codes::NOT_HANDLED);
        error.handling = Handling::NotBegun;
        error
    }

    /// No server stores it as the reply, so that another release can handle the same command.
    pub(crate) fn unreadable_entity(command: &str, cause: &(dyn Error + 'static)) -> Self {
        let why = format!("{} {}", Self::unreadable_entity_prefix(command), chain(cause));
        let error = Self::new(ErrorClass::Unavailable, why).with_code(codes::UNREADABLE_ENTITY);
        Self { handling: Handling::NotBegun, ..error }
    }

    /// It distinguishes the refusal of this command from one that its handler has passed on.
    pub(crate) fn unreadable_entity_prefix(command: &str) -> String {
        format!(
            "'{command}' was not handled, because this release cannot read an event. Has a newer one recorded it?"
        )
    }

    /// Turns a failure into a [postponement](Self::postpone) with the same code and message.
    pub(crate) fn postponed_by(self, delay: Duration) -> Self {
        Self { is_postponed: true, ..self.with_retry_after(delay) }
    }

    /// Sets the code.
    #[must_use]
    pub fn with_code(mut self, code: impl Into<Cow<'static, str>>) -> Self {
        self.code = code.into();
        self
    }

    /// Sets the minimum time before a retry, at most 366 days. A retry that waits in the process instead of the broker
    /// waits at most [`max_delay`](crate::RetryPolicy::max_delay), or 15 minutes in total for an ordered message.
    #[must_use]
    pub const fn with_retry_after(mut self, time: Duration) -> Self {
        self.retry_after = Some(time);
        self
    }

    /// The class of the error.
    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        self.class
    }

    /// The code for programs. Default: the text of the class.
    #[must_use]
    pub fn code(&self) -> &str {
        &self.code
    }

    /// The message for people.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The minimum time before a retry.
    #[must_use]
    pub const fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// Wraps it in a type that implements [`Error`], for `anyhow`, `thiserror` and `Box<dyn Error + Send + Sync>`.
    ///
    /// `HandlerError` cannot implement that trait itself, because `?` converts every such type into it.
    ///
    /// # Example
    ///
    /// ```
    /// use anyhow::Context;
    /// use postrider::HandlerError;
    ///
    /// fn reserve() -> Result<(), HandlerError> {
    ///     Err(HandlerError::rejected("OUT_OF_STOCK", "none left"))
    /// }
    ///
    /// fn order() -> anyhow::Result<()> {
    ///     reserve().map_err(HandlerError::into_std).context("order 7")
    /// }
    ///
    /// let error = HandlerError::from(order().unwrap_err());
    /// assert_eq!((error.code(), error.message()), ("OUT_OF_STOCK", "order 7: none left"));
    /// ```
    #[doc(alias = "into_anyhow")]
    #[must_use]
    pub const fn into_std(self) -> StdHandlerError {
        StdHandlerError(self)
    }

    /// Whether a middleware [returned](crate::Next::release) the message to its queue.
    #[must_use]
    pub const fn is_released(&self) -> bool {
        matches!(self.handling, Handling::Released)
    }

    /// The delay of a message that is [postponed](Self::postpone). Middleware should not count it as a failure.
    #[must_use]
    pub const fn postponed(&self) -> Option<Duration> {
        if self.is_postponed { self.retry_after } else { None }
    }

    /// Whether a store or broker of Postrider has failed, in this service or in one that it has called. Examples are a lost
    /// connection, a refused login, a missing permission, and a full disk or queue.
    ///
    /// If a handler returns such an error, its message or saga step runs again until the outage ends, and the health of its
    /// service names the cause. That uses up neither a retry nor the delivery limit. To apply the retry policy instead, return
    /// a [new](Self::new) error.
    #[must_use]
    pub const fn is_outage(&self) -> bool {
        self.is_outage
    }

    /// Whether the message is only for the log of this service, whatever the class.
    pub(crate) fn is_internal(&self) -> bool {
        self.is_internal || self.is_outage || self.class == ErrorClass::Internal
    }

    /// Returns the message for another service. `owner` says who has the log, such as `"service"`.
    pub(crate) fn reply_message(&self, owner: &str, has_details: bool) -> Cow<'_, str> {
        if !self.is_internal() {
            return self.message().into();
        }
        let text = if self.is_outage { OUTAGE_REPLY } else { INTERNAL_REPLY };
        match has_details {
            false => format!("{text}{SEE_LOG}{owner}").into(),
            // The caller recognizes the others by their beginning.
            true if !self.is_outage && !self.is_internal => self.message().into(),
            true => format!("{text}{SEE_LOG}{owner}: {}", self.message).into(),
        }
    }

    /// Whether a middleware prevented the handler from running.
    pub(crate) const fn is_unhandled(&self) -> bool {
        !matches!(self.handling, Handling::Begun)
    }

    pub(crate) fn after_retries(mut self, retries: u32) -> Self {
        self.retries = retries.try_into().unwrap_or(u16::MAX);
        self
    }

    /// The retries in this process, which the delivery does not count.
    pub(crate) const fn retries(&self) -> u32 {
        self.retries as u32
    }

    pub(crate) const fn detail(&self) -> Option<&Detail> {
        self.detail.as_ref()
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

/// A [`HandlerError`] that implements [`Error`]. [`HandlerError::into_std`] creates it.
///
/// Its [source](Error::source) is the error from which the `HandlerError` was converted. An error that was stored or sent has
/// only the text of its sources. Converting it back restores the class and the code, also from behind other errors.
#[derive(Clone, PartialEq, Eq)]
pub struct StdHandlerError(HandlerError);

impl Deref for StdHandlerError {
    type Target = HandlerError;

    fn deref(&self) -> &HandlerError {
        &self.0
    }
}

impl fmt::Display for StdHandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Readable, because a program prints this form if `main` returns the error.
impl fmt::Debug for StdHandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Error for StdHandlerError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source.get()
    }
}

/// The box contains a [`StdHandlerError`].
// With `Send + Sync`, the conversion below would overlap with `From<HandlerError> for HandlerError`.
impl From<HandlerError> for Box<dyn Error> {
    fn from(error: HandlerError) -> Self {
        Box::new(error.into_std())
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>> + 'static> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let source = Source::new(error);
        let message = source.get().map(chain).unwrap_or_default();
        let known = successors(source.get(), |&error| error.source())
            .find_map(|error| Self::from_postrider(error, &message))
            .or_else(|| source.anyhow_message::<Self>().map(|error| error.within(&message)));
        Self { source, ..known.unwrap_or_else(|| Self::internal(message)) }
    }
}

impl HandlerError {
    /// Returns a copy whose message is `text`, which contains this error behind the context of others.
    fn within(&self, text: &str) -> Self {
        let message = text.replacen(&self.to_string(), &self.message, 1).into();
        Self { message, ..self.clone() }
    }

    fn from_postrider(error: &(dyn Error + 'static), message: &str) -> Option<Self> {
        let new = |class| Self::new(class, message.to_owned());
        if let Some(StdHandlerError(error)) = error.downcast_ref() {
            return Some(error.within(message));
        }
        if let Some(error) = error.downcast_ref::<RpcError>() {
            let failed = new(error.class()).with_code(error.code().to_owned());
            let failed = Self { retry_after: error.retry_after(), ..failed };
            return Some(failed.blaming(Fault::of_call(error)));
        }
        // The reader of a stream returns such errors, whose sources skip the inner one.
        let in_io = error.downcast_ref::<io::Error>().and_then(|it| it.get_ref()?.downcast_ref());
        let in_io = in_io.filter(|error| Fault::of_stream(error) == Fault::Outage);
        if let Some(error) = error.downcast_ref::<StreamError>().or(in_io) {
            let failed = new(error.class()).with_code(error.code().to_owned());
            return Some(failed.blaming(Fault::of_stream(error)));
        }
        if let Some(SagaError::Failed(error) | SagaError::Refused(error)) = error.downcast_ref() {
            // The saga has failed for good, even if its step asked to wait.
            return Some(Self { is_postponed: false, is_outage: false, ..error.clone() });
        }
        if let Some(error) = error_of_transport_or_store(error) {
            if let Some(refused) =
                error.source().and_then(<dyn Error>::downcast_ref::<RefusedEffect>)
            {
                return Some(Self::rejected(refused.code, refused.to_string()));
            }
            let failed = new(class_of(error)).blaming(Fault::of(error));
            let has_ended = error.source().is_some_and(<dyn Error>::is::<SagaEnded>);
            return Some(if has_ended { failed.with_code(codes::SAGA_ENDED) } else { failed });
        }
        if let Some(TaskError::Codec(_)) = error.downcast_ref() {
            return Some(new(ErrorClass::Invalid).blaming(Fault::Service));
        }
        if let Some(error) = error.downcast_ref::<SagaError>() {
            let stuck = new(error.class());
            return Some(if error.is_held() { stuck.with_code(codes::SAGA_HELD) } else { stuck });
        }
        error.is::<CodecError>().then(|| new(ErrorClass::Invalid))
    }
}

/// Also looks into the variants that are transparent, and so do not have it as their source.
fn error_of_transport_or_store<'a>(
    error: &'a (dyn Error + 'static),
) -> Option<&'a postrider_core::Error> {
    match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
        (Some(PublishError::Transport(error)), _, _)
        | (_, Some(SagaError::Other(error)), _)
        | (_, _, Some(TaskError::Store(error))) => Some(error),
        _ => error.downcast_ref(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_keeps_class_and_sources() {
        let rejected = RpcError::Rejected {
            code: "OUT_OF_STOCK".to_owned(),
            message: "none left".to_owned(),
            detail: None,
        };
        let error = HandlerError::from(rejected);
        assert_eq!((error.class(), error.code()), (ErrorClass::Rejected, "OUT_OF_STOCK"));

        let error = HandlerError::from(StreamError::Busy("film.mp4".to_owned()));
        assert_eq!((error.class(), error.code()), (ErrorClass::Conflict, "BUSY"));

        let lost = postrider_core::Error::new(
            postrider_core::ErrorKind::Unavailable,
            "send",
            "no connection",
        )
        .with_source(io::Error::other("reset by peer"));
        let error = HandlerError::from(lost);
        assert_eq!(error.class(), ErrorClass::Unavailable);
        assert_eq!(error.message(), "send: no connection: reset by peer");

        let refused = HandlerError::rejected("OUT_OF_STOCK", "none left");
        assert_eq!(HandlerError::from(SagaError::Failed(refused.clone())), refused);

        let error = HandlerError::from(io::Error::other("disk"));
        assert_eq!(error.class(), ErrorClass::Internal);
        assert_eq!(error.to_string(), "INTERNAL: disk");
    }
    #[derive(Debug, thiserror::Error)]
    #[error("cannot take the order")]
    struct OrderError(#[source] RpcError);

    #[test]
    fn errors_of_postrider_are_found_behind_others() {
        let busy = || RpcError::Throttled { reason: "the queue is full".to_owned() };
        let direct: anyhow::Error = busy().into();
        let in_context = anyhow::Error::from(busy()).context("cannot charge order 7");
        let boxed: Box<dyn Error + Send + Sync> = Box::new(busy());
        for error in [direct.into(), boxed.into(), OrderError(busy()).into()] {
            let error: HandlerError = error;
            assert_eq!((error.class(), error.code()), (ErrorClass::Throttled, "THROTTLED"));
        }
        let error = HandlerError::from(in_context);
        assert_eq!(error.class(), ErrorClass::Throttled);
        let message = "cannot charge order 7: too many calls: the queue is full";
        assert_eq!(error.message(), message);
    }

    #[test]
    fn converts_into_other_errors_and_back() {
        let error = HandlerError::throttled("too fast", Duration::from_secs(3)).with_code("QUOTA");
        let fail = || Err::<(), _>(error.clone());
        let boxed = || -> Result<(), Box<dyn Error>> { Ok(fail()?) };
        let boxed = boxed().unwrap_err();
        assert_eq!(format!("{boxed} {boxed:?}"), "QUOTA: too fast QUOTA: too fast");
        assert_eq!(boxed.downcast_ref::<StdHandlerError>().unwrap().class(), ErrorClass::Throttled);

        let sendable = || -> Result<(), Box<dyn Error + Send + Sync>> {
            Ok(fail().map_err(HandlerError::into_std)?)
        };
        assert_eq!(HandlerError::from(sendable().unwrap_err()), error);
        let anyhows = || [error.clone().into_std().into(), anyhow::anyhow!(error.clone())];
        for (plain, other) in anyhows().into_iter().zip(anyhows()) {
            assert_eq!(HandlerError::from(plain), error);
            let in_context = HandlerError::from(other.context("order 7"));
            assert_eq!(
                in_context,
                HandlerError { message: "order 7: too fast".into(), ..error.clone() }
            );
        }
    }

    #[test]
    fn sources_survive_each_conversion() {
        let busy = OrderError(RpcError::Throttled { reason: "full".to_owned() });
        let error = HandlerError::from(busy).with_code("LATER");
        let back = HandlerError::from(anyhow::Error::from(error.clone().into_std()));
        assert_eq!(back, error);
        let outer = anyhow::Error::from(back.into_std());
        assert!(outer.chain().any(|source| source.is::<OrderError>()));
        assert!(outer.root_cause().is::<RpcError>());
    }

    #[test]
    fn texts_and_other_errors_are_internal() {
        let texts =
            [HandlerError::from("disk"), "disk".to_owned().into(), anyhow::anyhow!("disk").into()];
        for error in texts {
            assert_eq!(error, HandlerError::internal("disk"));
        }
    }
}

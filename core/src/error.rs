use std::{borrow::Cow, error, fmt, sync::Arc};

/// The result of a transport operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The broker cannot be reached, or accepts no messages for now. Nothing was sent.
    Unavailable,
    /// The operation exceeded its time limit.
    TimedOut,
    /// The message was sent, but the broker did not confirm or reject it.
    Unknown,
    /// The message was routed to no queue.
    Unroutable,
    /// The broker rejected the message, for example because the queue is full.
    Rejected,
    /// The queue or exchange does not exist.
    NotFound,
    /// The queue or exchange exists with different arguments.
    Mismatch,
    /// The queue is exclusive to another connection or consumer, or a running instance prevents the migration of a store.
    Locked,
    /// The data was changed by another writer in the meantime.
    Conflict,
    /// The input violates a rule of the protocol or broker.
    Invalid,
    /// The broker or transport does not support the operation.
    Unsupported,
    /// The credentials are invalid or lack a permission.
    Unauthorized,
    /// The transport, publisher or consumer was closed.
    Closed,
    /// An internal error of the transport or broker.
    Internal,
}

impl ErrorKind {
    /// Whether the same operation may succeed later without any change.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::Unavailable | Self::TimedOut | Self::Unknown | Self::Rejected)
    }
}

/// An error of a transport operation.
///
/// `Display` prints one line, without passwords.
///
/// # Example
///
/// ```
/// use postrider_core::{Error, ErrorKind};
///
/// let error = Error::new(ErrorKind::NotFound, "consume", "there is no such queue; declare it first")
///     .with_context("queue", "orders");
/// assert_eq!(error.to_string(), "consume: there is no such queue; declare it first (queue: orders)");
/// assert!(!error.is_retryable());
/// ```
#[derive(Clone)]
pub struct Error(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    operation: &'static str,
    message: Cow<'static, str>,
    context: Vec<(&'static str, String)>,
    source: Option<Arc<dyn error::Error + Send + Sync>>,
    outage_mark: Option<bool>,
}

impl Error {
    /// Creates an error.
    pub fn new(
        kind: ErrorKind,
        operation: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self(Box::new(Inner {
            kind,
            operation,
            message: message.into(),
            context: Vec::new(),
            source: None,
            outage_mark: None,
        }))
    }

    /// Adds context, for example `("queue", "orders")`.
    #[must_use]
    pub fn with_context(mut self, name: &'static str, value: impl Into<String>) -> Self {
        let entry = (name, value.into());
        if !self.0.context.contains(&entry) {
            self.0.context.push(entry);
        }
        self
    }

    /// Adds the error that caused this one.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn error::Error + Send + Sync>>) -> Self {
        self.0.source = Some(Arc::from(source.into()));
        self
    }

    /// States whether the store or broker is at fault, or else the caller, where the kind cannot show that.
    #[doc(hidden)]
    #[must_use]
    pub fn with_outage_mark(mut self, is_outage: bool) -> Self {
        self.0.outage_mark = Some(is_outage);
        self
    }

    /// What [`with_outage_mark`](Self::with_outage_mark) has stated.
    #[doc(hidden)]
    #[must_use]
    pub fn outage_mark(&self) -> Option<bool> {
        self.0.outage_mark
    }

    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// As [`ErrorKind::is_retryable`].
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.kind.is_retryable()
    }

    /// The operation that failed, for example `"declare"`.
    #[must_use]
    pub fn operation(&self) -> &'static str {
        self.0.operation
    }

    /// The description, without operation and context.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// The context, in insertion order.
    pub fn context(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.0.context.iter().map(|(name, value)| (*name, value.as_str()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.0.operation, self.0.message)?;
        for (index, (name, value)) in self.context().enumerate() {
            f.write_str(if index == 0 { " (" } else { ", " })?;
            write!(f, "{name}: {value}")?;
        }
        if !self.0.context.is_empty() {
            f.write_str(")")?;
        }
        Ok(())
    }
}

/// Readable, because a program prints this form if `main` returns the error. Includes the sources.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        let mut source = error::Error::source(self);
        while let Some(cause) = source {
            write!(f, ": {cause}")?;
            source = cause.source();
        }
        Ok(())
    }
}

impl error::Error for Error {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

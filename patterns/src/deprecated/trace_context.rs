//! The value of the header `traceparent`.

use std::{fmt, str::FromStr, sync::OnceLock};

use postrider_core::{Env, Message};

use crate::{Context, headers};

/// The span that `Trace` has started for a handler. Boxed, to keep other contexts small.
#[derive(Default)]
pub(crate) struct TraceSlot(OnceLock<Box<TraceContext>>);

impl TraceSlot {
    pub(crate) fn write(&self, message: &mut Message) {
        if let Some(span) = self.0.get() {
            span.write(message);
        }
    }
}

impl Context {
    #[doc(hidden)]
    #[deprecated(note = "use the feature `opentelemetry`")]
    pub fn trace_context(&self) -> Option<TraceContext> {
        self.trace_slot().0.get().map(|span| **span).or_else(|| TraceContext::of(self.message()))
    }

    pub(super) fn begin_span(&self) -> TraceContext {
        let begin = || Box::new(TraceContext::below(TraceContext::of(self.message()), self.env()));
        **self.trace_slot().0.get_or_init(begin)
    }
}

#[doc(hidden)]
#[deprecated(note = "use the feature `opentelemetry`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    trace: u128,
    span: u64,
    flags: u8,
}

#[doc(hidden)]
#[deprecated(note = "use the feature `opentelemetry`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the text is not a W3C trace context")]
pub struct NoTraceContext;

impl TraceContext {
    #[must_use]
    pub fn of(message: &Message) -> Option<Self> {
        message.headers.get(headers::TRACEPARENT)?.as_text()?.parse().ok()
    }

    /// Returns a new span of the trace of `parent`, or of a new trace.
    pub(super) fn below(parent: Option<Self>, env: &Env) -> Self {
        if let Some(parent) = parent {
            return Self { span: env.random().max(1), ..parent };
        }
        let trace = (u128::from(env.random()) << 64) | u128::from(env.random());
        Self { trace: trace.max(1), span: env.random().max(1), flags: 1 }
    }

    #[must_use]
    pub fn trace_id(&self) -> String {
        format!("{:032x}", self.trace)
    }

    #[must_use]
    pub fn span_id(&self) -> String {
        format!("{:016x}", self.span)
    }

    #[must_use]
    pub const fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }

    pub(crate) fn write(self, message: &mut Message) {
        message.headers.set(headers::TRACEPARENT, self.to_string());
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, self.flags)
    }
}

impl FromStr for TraceContext {
    type Err = NoTraceContext;

    fn from_str(text: &str) -> Result<Self, NoTraceContext> {
        let mut parts = text.split('-');
        let version = hex(parts.next(), 2)?;
        let trace = hex(parts.next(), 32)?;
        let span = u64::try_from(hex(parts.next(), 16)?).map_err(|_| NoTraceContext)?;
        let flags = u8::try_from(hex(parts.next(), 2)?).map_err(|_| NoTraceContext)?;
        let has_more = parts.next().is_some();
        if version == 0xff || (version == 0 && has_more) || trace == 0 || span == 0 {
            return Err(NoTraceContext);
        }
        Ok(Self { trace, span, flags })
    }
}

fn hex(part: Option<&str>, digits: usize) -> Result<u128, NoTraceContext> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let part = part.filter(|part| part.len() == digits && part.bytes().all(is_digit));
    u128::from_str_radix(part.ok_or(NoTraceContext)?, 16).map_err(|_| NoTraceContext)
}

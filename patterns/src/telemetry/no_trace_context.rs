//! Replaces `trace_context.rs` in builds without the feature `opentelemetry`.

use postrider_core::{Address, Message};
use tracing::Span;

use super::System;

pub(super) const fn describe(
    _span: &Span,
    _system: &System,
    _operation: (&str, &str),
    _destination: &str,
    _message: (&Address, &Message),
) {
}

pub(crate) const fn record_error(_span: &Span, _error_type: &str) {}

pub(crate) const fn record_recovery() {}

pub(super) const fn is_exported(_span: &Span) -> bool {
    false
}

pub(super) const fn has_received(_baggage: &str) -> bool {
    false
}

pub(crate) const fn set_parent(_span: &Span, _message: &Message) {}

pub(super) const fn write(_span: &Span, _message: &mut Message) {}

pub(crate) const fn write_current(_message: &mut Message) {}

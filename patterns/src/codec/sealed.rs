//! Recognizes sealed values. Programs without the feature `sealed` carry and compare them too.

use std::cell::Cell;

use serde_json::Value;

pub(crate) const CONTENT_TYPE: &str = "application/vnd.postrider.sealed";

/// A `Sealed<T>`. The testkit takes it, and does not enable the feature `sealed`.
#[doc(hidden)]
#[diagnostic::on_unimplemented(message = "`{Self}` is no `Sealed<{T}>`")]
pub trait SealedContent<T>: serde::Serialize {}

/// The Base64 of the version and of the subject's hash, which begin a value.
pub(super) const SUBJECT_CHARS: usize = 44;

/// Returns a copy in which all sealed values of one subject are equal.
pub(crate) fn subjects_only(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(subjects_only).collect(),
        Value::Object(_) if value["$encoding"] == CONTENT_TYPE => {
            let subject = value["$base64"].as_str().and_then(|it| it.get(..SUBJECT_CHARS));
            subject.map_or_else(|| value.clone(), Value::from)
        }
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), subjects_only(value))).collect()
        }
        scalar => scalar.clone(),
    }
}

thread_local! {
    /// Whether the value that is being encoded may have fields of `Sealed::from_plain`. `None` if Postrider encodes none.
    static ALLOWS_PLAIN: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Restores the earlier rule for plain values when it is dropped.
pub(crate) struct PlainRule(Option<bool>);

impl Drop for PlainRule {
    fn drop(&mut self) {
        ALLOWS_PLAIN.set(self.0);
    }
}

/// Makes plain values fail to encode, except within [`keeping_plain`]. No erasure would reach such a copy.
pub(crate) fn refuse_plain() -> PlainRule {
    PlainRule(ALLOWS_PLAIN.replace(ALLOWS_PLAIN.get().or(Some(false))))
}

/// For the testkit: lets `encode` write values of `Sealed::from_plain`, for data that is derived or not stored.
pub fn keeping_plain<T>(encode: impl FnOnce() -> T) -> T {
    let _rule = PlainRule(ALLOWS_PLAIN.replace(Some(true)));
    encode()
}

#[cfg(feature = "sealed")]
pub(crate) fn is_plain_refused() -> bool {
    ALLOWS_PLAIN.get() == Some(false)
}

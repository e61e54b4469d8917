//! Recognizes sealed values. Programs without the feature `sealed` carry and compare them too.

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

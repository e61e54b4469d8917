//! Values that a saga function passes to its journal.
//!
//! Journals of earlier releases have null for infinity and NaN. If the function received an error for them, it would take
//! another path than it has recorded. So it continues, and only a turn that is not stored yet is refused.

use serde::Serialize;
use serde_json::Value;

use crate::codec::{to_json_value, to_lossy_json_value};

pub(super) struct Encoded<T> {
    pub(super) value: T,
    /// Whether null has replaced infinity or NaN.
    pub(super) is_lossy: bool,
}

impl Encoded<Value> {
    pub(super) fn new(value: &impl Serialize) -> serde_json::Result<Self> {
        Ok(match to_json_value(value) {
            Ok(value) => Self { value, is_lossy: false },
            Err(_) => Self { value: to_lossy_json_value(value)?, is_lossy: true },
        })
    }
}

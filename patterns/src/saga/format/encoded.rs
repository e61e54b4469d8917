//! Values that a saga function passes to its journal.
//!
//! Stored journals can have null for infinity and NaN. If the function received an error for them, it would take
//! another path than it has recorded. So it continues, and only a turn that is not stored yet is refused.

use serde::Serialize;
use serde_json::Value;

use crate::codec::{to_json_value, to_lossy_json_value};

pub(crate) struct Encoded<T> {
    pub(crate) value: T,
    /// Whether null has replaced infinity or NaN.
    pub(crate) is_lossy: bool,
}

impl Encoded<Value> {
    pub(crate) fn new(value: &impl Serialize) -> serde_json::Result<Self> {
        Ok(match to_json_value(value) {
            Ok(value) => Self { value, is_lossy: false },
            Err(_) => Self { value: to_lossy_json_value(value)?, is_lossy: true },
        })
    }
}

//! Stored and exported dead letters can call a blocked key "parked". These names are only read.

pub(crate) const PARKED_KEY: &str = "postrider-parked-key";
pub(crate) const PARKED_NUMBER: &str = "postrider-parked-number";

/// The error code that stands for `KEY_BLOCKED`.
pub(crate) const KEY_PARKED: &str = "KEY_PARKED";

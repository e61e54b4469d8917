use std::{
    collections::BTreeSet,
    fmt::Debug,
    ops::RangeInclusive,
    sync::{Mutex, PoisonError},
};

/// Without the values, because those of a call or a retry can differ for each message.
static REPORTED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// Returns the value in `range` that is closest to `value`. If they differ, logs a warning, once for each `setting` in a
/// process. Only for the crates of Postrider.
#[doc(hidden)]
#[must_use]
pub fn clamp_setting<T: Copy + Debug + PartialOrd>(
    setting: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> T {
    if range.contains(&value) {
        return value;
    }
    let used = if value < *range.start() { *range.start() } else { *range.end() };
    let is_first = REPORTED.lock().unwrap_or_else(PoisonError::into_inner).insert(setting);
    if is_first {
        tracing::warn!(setting, ?value, ?used, "setting is out of range; using the closest value");
    }
    used
}

//! Dead letters as 0.1.0 has left them in brokers.

use crate::codes;

pub(crate) const PARKED_KEY: &str = "postrider-parked-key";
pub(crate) const PARKED_NUMBER: &str = "postrider-parked-number";

/// Returns today's name of the error code of a dead letter.
pub(crate) fn current_code(code: &str) -> &str {
    if code == "KEY_PARKED" { codes::KEY_BLOCKED } else { code }
}

//! The times at which tests open a fixture. They do not depend on the current date.

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use postrider::core::Env;

#[derive(Debug, Clone, Copy)]
pub(crate) enum When {
    /// Before any retention has ended.
    Written,
    /// After all leases, delays and default retentions, and after a leap day.
    YearsLater,
}

impl When {
    pub(crate) const BOTH: [Self; 2] = [Self::Written, Self::YearsLater];

    /// Returns a running clock for the dump of a store.
    pub(crate) fn clock(self, dump: &str) -> Env {
        let age = match self {
            // The program has filled its tables by then.
            Self::Written => TimeDelta::minutes(5),
            Self::YearsLater => TimeDelta::days(5 * 365),
        };
        let shift = created_at(dump) + age - Env::system().timestamp();
        Env::system().with_clock(move || Some(Env::system().timestamp() + shift))
    }
}

/// Returns the time of a migration in the dump.
fn created_at(dump: &str) -> DateTime<Utc> {
    let (_, row) = dump.split_once("migrations VALUES").expect("a migration");
    let (_, time) = row.split_once('\'').expect("its time");
    NaiveDateTime::parse_and_remainder(time, "%F %T").unwrap().0.and_utc()
}

//! The time of the server, without a query for each use.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Env;
use postrider_postgres::{Connection, Failure, Schema};
use tokio::time::Instant;

/// A statement takes a new reading if the last one is older.
const MAX_AGE: Duration = Duration::from_secs(10);

/// A step of the system clock can mean that the machine was suspended, which the monotonic clock does not count.
const MAX_STEP: TimeDelta = TimeDelta::seconds(1);

/// One reading of the server's clock, which the monotonic clock continues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    server: DateTime<Utc>,
    system: DateTime<Utc>,
    at: Instant,
    /// The maximum error.
    round_trip: Duration,
}

impl Reading {
    pub(crate) async fn take(connection: &Connection, schema: &Schema) -> Result<Self, Failure> {
        let env = Env::system();
        let sent = env.now();
        let rows = connection.query(schema, "select clock_timestamp()", &[]).await?;
        let (system, at) = (env.timestamp(), env.now());
        let server = rows.first().map_or(system, |row| row.get(0));
        Ok(Self { server, system, at, round_trip: at - sent })
    }

    /// Never ahead of the server, so that an item which is due by this time can be claimed.
    pub(crate) fn now(&self) -> DateTime<Utc> {
        self.server + self.at.elapsed()
    }

    pub(crate) fn is_outdated(&self) -> bool {
        let age = self.at.elapsed();
        age > MAX_AGE || (Env::system().timestamp() - (self.system + age)).abs() > MAX_STEP
    }

    /// Returns the next reading. If that only seems earlier because its answer was slow, the time does not step back.
    pub(crate) fn followed_by(&self, mut next: Self) -> Self {
        let continued = self.server + next.at.saturating_duration_since(self.at);
        if (next.server..=next.server + next.round_trip).contains(&continued) {
            next.server = continued;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_server_but_not_a_slow_answer() {
        let (at, start) = (Env::system().now(), DateTime::UNIX_EPOCH);
        let seconds = Duration::from_secs;
        let reading = |server, after, round_trip| Reading {
            server: start + seconds(server),
            system: start,
            at: at + seconds(after),
            round_trip: seconds(round_trip),
        };
        let next = |next| (reading(100, 0, 0).followed_by(next).server - start).num_seconds();
        assert_eq!(next(reading(107, 10, 4)), 110, "a slow answer");
        assert_eq!(next(reading(50, 10, 4)), 50, "the server was set back");
        assert_eq!(next(reading(200, 10, 4)), 200, "the server was set forward");
    }
}

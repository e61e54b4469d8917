//! Leaves the lock free for a fifth of the time, so that the user's own connections get it.
//!
//! SQLite has no queue for its lock. A waiting connection tries about 60 times in its usual 5 seconds, and would always find the
//! lock taken by a busy Postrider. With this share, all attempts fail for fewer than 1 of 10,000 transactions.
//!
//! All processes keep one account: the time from which the next transaction may begin.

use std::time::Duration;

/// In microseconds, as all times here. An idle period pays for bursts of this much, so that a moderate load never pauses.
const MAX_CREDIT: i64 = 20_000;

/// Shorter pauses add up, because sleeping is not precise.
const MIN_PAUSE: i64 = 1_000;

/// The longest time between two attempts of SQLite's busy handler.
const MAX_PAUSE: i64 = 100_000;

/// Returns the account after a transaction. `chance` is a random number from 0 to 1.
pub(crate) fn after_transaction(account: i64, began: i64, ended: i64, chance: f64) -> i64 {
    let held = (ended - began).max(0);
    let start = account.clamp(began - MAX_CREDIT, began + MIN_PAUSE);
    let pause = (start + held + held / 4 - ended).min(MAX_PAUSE);
    ended + if pause < MIN_PAUSE { pause } else { vary(pause, chance) }
}

/// Returns up to four times the pause, and on average the pause itself.
///
/// With equal pauses, transactions of equal length can keep step with the attempts of a waiting connection, so that all of them fail.
fn vary(pause: i64, chance: f64) -> i64 {
    let max = (4 * pause).min(MAX_PAUSE) as f64;
    (max * chance.powf(max / pause as f64 - 1.0)) as i64
}

/// Returns how long to wait before a transaction. A longer time than possible means that the clock was set back.
pub(crate) fn pause(account: i64, now: i64) -> Option<Duration> {
    let pause = account.saturating_sub(now);
    (MIN_PAUSE..=MAX_PAUSE).contains(&pause).then(|| Duration::from_micros(pause.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;

    /// Returns the percentage of the time that a writer pauses, if it is idle for `idle` after each transaction.
    fn paused_share(held: i64, idle: i64) -> i64 {
        let env = Env::simulated(1);
        let mut account = 0;
        let mut paused = 0;
        let mut now = 0;
        for _ in 0..100_000 {
            let pause = pause(account, now).unwrap_or_default().as_micros() as i64;
            paused += pause;
            now += pause;
            account = after_transaction(account, now, now + held, env.random_unit());
            now += held + idle;
        }
        (100 * paused + now / 2) / now
    }

    #[test]
    fn only_a_writer_that_leaves_too_little_time_pauses() {
        let shares = [100, 10_000, 300_000].map(|held| paused_share(held, 0));
        assert!(shares.iter().all(|share| (19..=21).contains(share)), "{shares:?}");
        assert_eq!([100, 10_000].map(|held| paused_share(held, held / 4)), [0; 2]);
    }

    /// Whether a connection finds the lock taken at each attempt, beside a writer that is never idle.
    fn is_starved(held: i64, env: &Env) -> bool {
        let first = 1_000_000 + (env.random() % 1_000_000).cast_signed();
        let mut account = 0;
        let mut began = 0;
        (0..50).map(|attempt| first + attempt * MAX_PAUSE).all(|time| {
            while began + held <= time {
                let ended = began + held;
                account = after_transaction(account, began, ended, env.random_unit());
                began = ended + pause(account, ended).unwrap_or_default().as_micros() as i64;
            }
            began <= time
        })
    }

    #[test]
    fn transactions_of_equal_length_do_not_keep_step_with_a_waiting_connection() {
        let env = Env::simulated(1);
        for held in [4_000, 20_000, 80_000, 160_000] {
            let starved = (0..500).filter(|_| is_starved(held, &env)).count();
            assert_eq!(starved, 0, "{held}");
        }
    }

    #[test]
    fn neither_a_long_transaction_nor_a_wrong_clock_causes_a_long_pause() {
        let account = after_transaction(0, 0, 20_000_000, 0.5);
        assert_eq!(pause(account, 20_000_000), Some(Duration::from_millis(100)));
        assert_eq!(pause(account, 0), None);
        assert_eq!(pause(after_transaction(account, 0, 10, 0.5), 10_000), None);
    }
}

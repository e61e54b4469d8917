use std::time::Duration;

use postrider_core::Env;

/// Pauses that double up to a maximum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// `max` counts as at least `first`.
    pub(crate) const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Returns the pause after this number of earlier ones.
    pub(crate) fn after(self, pauses: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(pauses)).min(self.max).max(self.first)
    }
}

/// Shortens a pause by up to a half, so that clients do not return together.
pub(crate) fn jittered(env: &Env, pause: Duration) -> Duration {
    pause.mul_f64(0.5 + env.random_unit() / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|it| backoff.after(it).as_secs()), [1, 2, 4, 5, 5]);
    }
}

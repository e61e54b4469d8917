//! How many messages a subscription may hold: its prefetch, or as many as its handlers finish in a moment.
//!
//! For the transports of this workspace. It is not a stable API.

use std::time::Duration;

use tokio::time::Instant;

use crate::Queue;

/// The work that a subscription claims in advance. Urgent messages and idle consumers wait about so long for it.
pub const HORIZON: Duration = Duration::from_millis(100);

/// A surplus goes back when a message has waited so long. Several horizons, because each return costs the broker work.
pub const MAX_WAIT: Duration = HORIZON.saturating_mul(5);

/// Of the bodies in a window that has grown.
pub const MAX_BYTES: usize = 4 << 20;

/// Returned messages must keep their order, and not push others out. A crash counts a failure for each held message.
#[must_use]
pub fn allows_growth(queue: &Queue) -> bool {
    queue.delivery_limit.is_some_and(|limit| limit >= 3)
        && !queue.single_active_consumer
        && queue.max_length.or(queue.max_length_bytes).is_none()
}

#[derive(Debug)]
#[non_exhaustive]
pub struct Window {
    pub min: usize,
    pub max: usize,
    /// The number of messages like the last ones that fit into [`MAX_BYTES`].
    fitting: usize,
    /// The acknowledgements in a [`HORIZON`], at the speed of the last period.
    earlier: usize,
    acknowledged: usize,
    since: Instant,
}

impl Window {
    #[must_use]
    pub const fn new(min: usize, max: usize, now: Instant) -> Self {
        Self { min, max, fitting: max, earlier: 0, acknowledged: 0, since: now }
    }

    pub const fn note_acknowledged(&mut self) {
        self.acknowledged += 1;
    }

    pub fn note_claimed(&mut self, messages: usize, bytes: usize) {
        self.fitting = MAX_BYTES / (bytes / messages.max(1)).max(1);
    }

    pub fn size(&mut self, now: Instant) -> usize {
        let elapsed = now - self.since;
        if elapsed >= HORIZON {
            self.earlier =
                (self.acknowledged as u128 * HORIZON.as_micros() / elapsed.as_micros()) as usize;
            (self.acknowledged, self.since) = (0, now);
        }
        self.earlier.max(self.acknowledged).min(self.max).min(self.fitting).max(self.min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Env;

    #[test]
    fn follows_the_speed_of_the_handlers_within_its_limits() {
        let mut now = Env::system().now();
        let mut window = Window::new(48, 3_000, now);
        for (acknowledged, millis, size) in
            [(200, 1, 200), (5_000, 99, 3_000), (0, 50, 3_000), (1_000, 150, 500), (16, 1_000, 48)]
        {
            (0..acknowledged).for_each(|_| window.note_acknowledged());
            now += Duration::from_millis(millis);
            assert_eq!(window.size(now), size, "{acknowledged} in {millis} ms");
        }
        (0..5_000).for_each(|_| window.note_acknowledged());
        window.note_claimed(10, 10 << 16);
        assert_eq!(window.size(now), 64);
    }
}

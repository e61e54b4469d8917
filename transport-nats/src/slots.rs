//! The time at which a delayed message is due, as tokens of its subject. A few wildcards then match any span of time.

use std::ops::Range;

use chrono::{DateTime, Utc};

const SECONDS: u64 = 8;

/// The number of slots for one value of each token.
const SIZES: [u64; 4] = [1 << 15, 1 << 10, 1 << 5, 1];

pub(crate) fn slot_of(time: DateTime<Utc>) -> u64 {
    time.timestamp().max(0).unsigned_abs() / SECONDS
}

pub(crate) fn tokens(slot: u64) -> String {
    pattern(slot, 1)
}

fn pattern(slot: u64, length: u64) -> String {
    let mut rest = slot;
    let token = |size| {
        let value = rest / size;
        rest %= size;
        if size < length { "*".to_owned() } else { format!("{value}") }
    };
    SIZES.map(token).join(".")
}

/// Returns the patterns that match exactly these slots.
pub(crate) fn patterns(Range { mut start, end }: Range<u64>) -> impl Iterator<Item = String> {
    std::iter::from_fn(move || {
        let length = SIZES.into_iter().find(|it| start.is_multiple_of(*it) && start + it <= end)?;
        start += length;
        Some(pattern(start - length, length))
    })
}

/// Returns an earlier slot, from which fewer patterns lead to the present.
pub(crate) const fn round_down(slot: u64) -> u64 {
    slot.saturating_sub(SIZES[1]) / SIZES[0] * SIZES[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_patterns_cover_a_span() {
        assert_eq!(tokens((7 << 15) + (1 << 10) + 66), "7.1.2.2");
        let span = (1 << 15) - 1..(2 << 15) + 33;
        assert_eq!(
            patterns(span).collect::<Vec<_>>(),
            ["0.31.31.31", "1.*.*.*", "2.0.0.*", "2.0.1.0"]
        );
        assert_eq!(patterns(5..5).next(), None);
    }
}

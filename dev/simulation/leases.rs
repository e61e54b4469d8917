//! The outages of the store that can cost an instance the leases of its sagas.

use std::{ops::Range, time::Duration};

use crate::generated::LEASE;

/// An instance repeats a failed renewal after this time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns the times in which a lease may have ended during these outages.
///
/// An instance renews its leases after a third of their time, so two thirds are left when an outage begins. Its next renewal can
/// come one pause after the outage. With a lease of 10 seconds, an outage must thus last for more than 5.7.
pub(crate) fn may_be_lost(mut outages: Vec<Range<Duration>>) -> Vec<Range<Duration>> {
    let harmless = LEASE * 2 / 3 - RETRY_PAUSE;
    outages.retain(|it| !it.is_empty());
    outages.sort_by_key(|it| it.start);
    // The renewals can miss a short gap between two outages.
    outages.dedup_by(|next, earlier| {
        let is_joined = next.start <= earlier.end + RETRY_PAUSE;
        if is_joined {
            earlier.end = earlier.end.max(next.end);
        }
        is_joined
    });
    outages.into_iter().map(|it| it.start + harmless..it.end).filter(|it| !it.is_empty()).collect()
}

#[test]
fn only_a_long_outage_or_a_series_costs_a_lease() {
    let lost = |outages: &[(u64, u64)]| {
        let times = outages.iter().map(|it| Duration::from_secs(it.0)..Duration::from_secs(it.1));
        let lost = may_be_lost(times.collect());
        lost.iter().map(|it| (it.start.as_secs(), it.end.as_secs())).collect::<Vec<_>>()
    };
    assert_eq!(lost(&[(2, 2), (4, 9), (11, 14)]), []);
    assert_eq!(lost(&[(10, 16)]), [(15, 16)]);
    assert_eq!(lost(&[(14, 17), (10, 13), (11, 12)]), [(15, 17)]);
}

//! Chooses the names of the leases of a client. RabbitMQ keeps an Erlang atom for each name of a quorum queue until its node
//! restarts, so names are used again.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::names::sibling;

/// The time before the name of an old lease is reused. A node that was cut off may still have a member of that
/// lease, which would delete the new one when it expires.
const QUARANTINE: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub(crate) struct LeaseNames {
    /// With the node on which it was last used.
    current: Option<(String, Option<String>)>,
    /// With the end of their quarantine.
    retired: VecDeque<(String, Instant)>,
    /// When the consumer of the current lease has ended.
    pub(super) left_at: Option<Instant>,
}

impl LeaseNames {
    /// Returns the current lease and the end of its consumer, unless the client has had to change its node.
    pub(super) fn take_left(&mut self, node: Option<&str>) -> Option<(String, Instant)> {
        let (left_at, (name, last)) = (self.left_at.take()?, self.current.as_ref()?);
        (last.as_deref() == node).then(|| (name.clone(), left_at))
    }

    /// Gives up the current lease. A new name has the form of `like`.
    pub(super) fn next(&mut self, like: &str, node: Option<&str>, now: Instant) -> String {
        self.retired.extend(self.current.take().map(|(name, _)| (name, now + QUARANTINE)));
        let is_free = self.retired.front().is_some_and(|(_, until)| now >= *until);
        let name = match is_free.then(|| self.retired.pop_front()).flatten() {
            Some((name, _)) => name,
            None => sibling(like, &format!("lease {}", self.retired.len())),
        };
        self.current = Some((name.clone(), node.map(str::to_owned)));
        name
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use postrider_core::Env;

    use super::*;

    #[test]
    fn names_return_only_after_their_quarantine() {
        let (mut names, now) = (LeaseNames::default(), Env::system().now());
        let at_once: HashSet<_> = (0..3).map(|_| names.next("q", None, now)).collect();
        assert_eq!(at_once.len(), 3);
        let later: HashSet<_> =
            (1..100).map(|n| names.next("other", None, now + n * QUARANTINE)).collect();
        assert_eq!(later, at_once);
    }
}

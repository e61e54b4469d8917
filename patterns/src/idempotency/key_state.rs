use std::{ops::Not, time::Duration};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Claim, ClaimStatus, StoredReply, Withdrawal};
use crate::error::EarlierRuns;

/// A time that is further in the future comes from a wrong clock.
const MAX_SKEW: Duration = Duration::from_secs(60);

/// The state of a key. `None` means that the key is unknown. Times are measured from any fixed instant.
///
/// A claim keeps the earlier result, which is valid again after the claim was released or its lease has expired.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyState {
    pub(super) owner: Uuid,
    pub(super) leased_until: Option<Duration>,
    /// When the lease began. A time in the future comes from a wrong clock. Stored keys can lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) leased_at: Option<Duration>,
    /// The last result and its time.
    pub(super) result: Option<(KeyResult, Duration)>,
    /// Whether each of its claims was [atomic](Claim::is_atomic). Before a deploy, a handler that is not atomic may have claimed it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) is_atomic: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum KeyResult {
    /// A handler has failed or crashed, and may have done a part of its work.
    Failed,
    Completed(Option<Box<StoredReply>>),
    Withdrawn(Withdrawal),
}

impl KeyState {
    /// As [`IdempotencyStore::claim`](super::IdempotencyStore::claim).
    pub(crate) fn claim(
        state: &mut Option<Self>,
        claim: &Claim,
        lease: Duration,
        now: Duration,
    ) -> ClaimStatus {
        if let Some(obstacle) = state.as_ref().and_then(|state| state.obstacle(claim, now)) {
            return obstacle;
        }
        let is_atomic = claim.is_atomic && state.as_ref().is_none_or(|state| state.is_atomic);
        let result = state.take().and_then(|state| {
            let has_crashed = state.leased_until.is_some_and(|until| until <= now);
            state.result.or_else(|| has_crashed.then_some((KeyResult::Failed, now)))
        });
        let leased_until = Some(now.saturating_add(lease));
        *state = Some(Self {
            owner: claim.owner,
            leased_until,
            leased_at: Some(now),
            result,
            is_atomic,
        });
        ClaimStatus::Claimed
    }

    /// Ends a lease, and ages a result, that a clock has written which was ahead. They would block the key until their time.
    pub(super) fn distrust_future(&mut self, claim: &Claim, now: Duration) {
        self.end_future_lease(now);
        if let Some((_, at)) = &mut self.result
            && *at > now.saturating_add(MAX_SKEW)
            && claim.max_age.is_some()
        {
            *at = Duration::ZERO;
        }
    }

    fn end_future_lease(&mut self, now: Duration) {
        if self.leased_until.is_some() && self.leased_at > Some(now.saturating_add(MAX_SKEW)) {
            self.leased_until = Some(now);
        }
    }

    /// Returns why a key cannot be claimed.
    fn obstacle(&self, claim: &Claim, now: Duration) -> Option<ClaimStatus> {
        if self.is_leased(now) {
            return (self.owner != claim.owner).then_some(ClaimStatus::InProgress);
        }
        match &self.result {
            Some((KeyResult::Completed(reply), at)) => {
                let age = now.saturating_sub(*at);
                let is_valid = claim.max_age.is_none_or(|max_age| age < max_age);
                is_valid.then(|| ClaimStatus::Completed(reply.as_deref().cloned()))
            }
            Some((KeyResult::Withdrawn(_), _)) => Some(ClaimStatus::Withdrawn),
            Some((KeyResult::Failed, _)) | None => None,
        }
    }

    /// Whether its lease has ended only because the store has been stalled for this time.
    pub(super) fn is_suspended(
        &self,
        now: Duration,
        stalled_for: impl FnOnce() -> Duration,
    ) -> bool {
        self.leased_until.is_some_and(|until| until <= now && now - until < stalled_for())
    }

    pub(super) fn is_leased(&self, now: Duration) -> bool {
        self.leased_until.is_some_and(|until| now < until)
    }

    /// As [`IdempotencyStore::complete`](super::IdempotencyStore::complete).
    pub(crate) fn complete(
        state: &mut Option<Self>,
        claim: &Claim,
        mut reply: Option<StoredReply>,
        now: Duration,
    ) {
        if state.as_ref().is_none_or(|state| state.obstacle(claim, now).is_none()) {
            if let (Some(reply), Some(Self { result: Some((KeyResult::Failed, _)), .. })) =
                (&mut reply, &*state)
            {
                EarlierRuns::Failed.add_to(&mut reply.headers);
            }
            let result = Some((KeyResult::Completed(reply.map(Box::new)), now));
            let is_atomic = claim.is_atomic && state.as_ref().is_none_or(|state| state.is_atomic);
            *state = Some(Self {
                owner: claim.owner,
                leased_until: None,
                leased_at: None,
                result,
                is_atomic,
            });
        }
    }

    /// As [`IdempotencyStore::release`](super::IdempotencyStore::release).
    pub(crate) fn release(state: &mut Option<Self>, claim: &Claim, has_run: bool, now: Duration) {
        if let Some(claimed) = state
            && claimed.owner == claim.owner
            && claimed.leased_until.take().is_some()
        {
            if has_run {
                claimed.result.get_or_insert((KeyResult::Failed, now));
            }
            if claimed.result.is_none() {
                *state = None;
            }
        }
    }

    /// As [`release`](Self::release), for one that was `requested` earlier. A retry of the message has the same owner, and
    /// keeps the lease that it has taken since.
    pub(super) fn release_late(
        state: &mut Option<Self>,
        claim: &Claim,
        has_run: bool,
        (requested, now): (Duration, Duration),
    ) {
        match state {
            Some(newer) if newer.owner == claim.owner && newer.leased_at > Some(requested) => {
                if has_run {
                    newer.result.get_or_insert((KeyResult::Failed, now));
                }
            }
            _ => Self::release(state, claim, has_run, now),
        }
    }

    /// As [`IdempotencyStore::forget`](super::IdempotencyStore::forget).
    pub(crate) fn forget(state: &mut Option<Self>, claim: &Claim) {
        state.take_if(|state| state.owner == claim.owner);
    }

    /// As [`IdempotencyStore::withdraw`](super::IdempotencyStore::withdraw).
    pub(crate) fn withdraw(state: &mut Option<Self>, now: Duration) -> Withdrawal {
        if let Some(state) = state {
            state.end_future_lease(now);
        }
        let withdrawal = match state {
            None => Withdrawal::Unhandled,
            Some(state) if state.is_leased(now) => return Withdrawal::InProgress,
            Some(state) => match &state.result {
                Some((KeyResult::Withdrawn(withdrawal), _)) => return *withdrawal,
                // A repeated request receives the same error.
                Some((KeyResult::Completed(Some(reply)), _)) if reply.is_rejection() => {
                    return Withdrawal::Unhandled;
                }
                Some((KeyResult::Completed(reply), _))
                    if !reply.as_deref().is_some_and(StoredReply::is_error) =>
                {
                    Withdrawal::Handled
                }
                // A commit that is still on its way expects the key as it is, and so conflicts with the withdrawal.
                _ if state.is_atomic => Withdrawal::Unhandled,
                Some((KeyResult::Completed(Some(reply)), _))
                    if EarlierRuns::of_reply(&reply.headers) != EarlierRuns::Failed =>
                {
                    Withdrawal::Refused
                }
                _ => Withdrawal::Failed,
            },
        };
        let result = Some((KeyResult::Withdrawn(withdrawal), now));
        *state = Some(Self {
            owner: Uuid::nil(),
            leased_until: None,
            leased_at: None,
            result,
            is_atomic: false,
        });
        withdrawal
    }

    /// The time of the result, unless the key is claimed.
    pub(crate) fn ended_at(&self) -> Option<Duration> {
        let (_, at) = self.result.as_ref().filter(|_| self.leased_until.is_none())?;
        Some(*at)
    }

    /// Returns the hash of the entity, if it has the reply of a command to one.
    pub(super) fn entity(&self) -> Option<Uuid> {
        let Some((KeyResult::Completed(Some(reply)), _)) = &self.result else { return None };
        reply.entity()
    }

    pub(crate) fn reply_bytes(&self) -> usize {
        match &self.result {
            Some((KeyResult::Completed(Some(reply)), _)) => {
                reply.body.len() + reply.headers.wire_bytes()
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use postrider_core::Headers;

    use super::*;
    use crate::{idempotency::IdempotencyKey, message::headers};

    const LEASE: Duration = Duration::from_secs(30);
    const NOW: Duration = Duration::from_secs(1_000);

    fn claim(owner: u128) -> Claim {
        Claim::new(IdempotencyKey::new(["test"]), Uuid::from_u128(owner))
    }

    fn completed(headers: Headers) -> Option<KeyState> {
        complete(None, headers)
    }

    fn after_failure(headers: Headers) -> Option<KeyState> {
        complete(released(true), headers)
    }

    fn complete(mut state: Option<KeyState>, headers: Headers) -> Option<KeyState> {
        let reply = StoredReply::new("application/json", Bytes::new(), headers);
        KeyState::complete(&mut state, &claim(1), Some(reply), NOW);
        state
    }

    fn released(has_run: bool) -> Option<KeyState> {
        let mut state = None;
        KeyState::claim(&mut state, &claim(1), LEASE, NOW);
        KeyState::release(&mut state, &claim(1), has_run, NOW);
        state
    }

    #[test]
    fn a_withdrawn_request_cannot_be_claimed() {
        let error = |class: &'static str| {
            let mut error = Headers::new();
            error.set(headers::ERROR_CLASS, class);
            error
        };
        for (mut state, expected) in [
            (None, Withdrawal::Unhandled),
            (released(false), Withdrawal::Unhandled),
            (released(true), Withdrawal::Failed),
            (completed(Headers::new()), Withdrawal::Handled),
            (completed(error("NOT_FOUND")), Withdrawal::Refused),
            (after_failure(error("NOT_FOUND")), Withdrawal::Failed),
            (after_failure(error("REJECTED")), Withdrawal::Failed),
        ] {
            for _ in 0..2 {
                assert_eq!(KeyState::withdraw(&mut state, NOW), expected);
                let status = KeyState::claim(&mut state, &claim(2), LEASE, NOW);
                assert_eq!(status, ClaimStatus::Withdrawn);
                KeyState::complete(&mut state, &claim(1), None, NOW);
            }
        }
        let mut state = completed(error("REJECTED"));
        assert_eq!(KeyState::withdraw(&mut state, NOW), Withdrawal::Unhandled);
        let status = KeyState::claim(&mut state, &claim(2), LEASE, NOW);
        assert!(matches!(status, ClaimStatus::Completed(Some(reply)) if reply.is_rejection()));
    }

    #[test]
    fn a_request_can_be_withdrawn_after_its_handler_has_crashed() {
        let mut state = None;
        KeyState::claim(&mut state, &claim(1), LEASE, NOW);
        let (before, after) = (NOW + LEASE / 2, NOW + LEASE);
        assert_eq!(KeyState::withdraw(&mut state, before), Withdrawal::InProgress);
        // A second server claims the key, and a middleware rejects the request.
        let mut reclaimed = state.clone();
        KeyState::claim(&mut reclaimed, &claim(2), LEASE, after);
        KeyState::release(&mut reclaimed, &claim(2), false, after);
        for mut state in [state, reclaimed] {
            assert_eq!(KeyState::withdraw(&mut state, after), Withdrawal::Failed);
        }
    }

    #[test]
    fn an_atomic_handler_has_an_effect_only_with_its_successful_reply() {
        let atomic = |owner| Claim { is_atomic: true, ..claim(owner) };
        let mut error = Headers::new();
        error.set(headers::ERROR_CLASS, "INVALID");
        let reply = |headers| Some(StoredReply::new("application/json", Bytes::new(), headers));
        type End<'a> = &'a dyn Fn(&mut Option<KeyState>);
        let ends: [(End<'_>, _); 4] = [
            (&|_crashed| {}, Withdrawal::Unhandled),
            (&|it| KeyState::release(it, &atomic(2), true, NOW), Withdrawal::Unhandled),
            (
                &|it| KeyState::complete(it, &atomic(2), reply(error.clone()), NOW),
                Withdrawal::Unhandled,
            ),
            (
                &|it| KeyState::complete(it, &atomic(2), reply(Headers::new()), NOW),
                Withdrawal::Handled,
            ),
        ];
        for (end, expected) in ends {
            // In the second case, a handler of another kind has failed first.
            let after_other =
                if expected == Withdrawal::Handled { expected } else { Withdrawal::Failed };
            for (mut state, expected) in [(None, expected), (released(true), after_other)] {
                KeyState::claim(&mut state, &atomic(2), LEASE, NOW);
                end(&mut state);
                assert_eq!(KeyState::withdraw(&mut state, NOW + LEASE), expected);
            }
        }
    }

    #[test]
    fn times_of_a_clock_that_was_ahead_block_no_key() {
        let (unique, earlier) = (claim(2).with_max_age(LEASE), NOW / 2);
        let mut leased = None;
        KeyState::claim(&mut leased, &claim(1), LEASE, NOW);
        for mut state in [leased, completed(Headers::new())] {
            assert_ne!(KeyState::claim(&mut state, &unique, LEASE, earlier), ClaimStatus::Claimed);
            state.as_mut().unwrap().distrust_future(&unique, earlier);
            assert_eq!(KeyState::claim(&mut state, &unique, LEASE, earlier), ClaimStatus::Claimed);
        }
    }

    #[test]
    fn an_expired_lease_restores_the_earlier_completion() {
        let mut state = completed(Headers::new());
        let later = claim(2).with_max_age(LEASE);
        let (now, expired) = (NOW + LEASE, NOW + 2 * LEASE);
        assert_eq!(KeyState::claim(&mut state, &later, LEASE, now), ClaimStatus::Claimed);
        assert_eq!(KeyState::claim(&mut state, &claim(3), LEASE, now), ClaimStatus::InProgress);
        let status = KeyState::claim(&mut state, &claim(3), LEASE, expired);
        assert!(matches!(status, ClaimStatus::Completed(_)));
    }

    #[test]
    fn a_late_release_leaves_the_lease_of_a_retry() {
        for (requested, status) in [(NOW / 2, ClaimStatus::InProgress), (NOW, ClaimStatus::Claimed)]
        {
            let mut state = None;
            KeyState::claim(&mut state, &claim(1), LEASE, NOW);
            KeyState::release_late(&mut state, &claim(1), true, (requested, NOW));
            assert_eq!(KeyState::claim(&mut state, &claim(2), LEASE, NOW), status);
        }
    }
}

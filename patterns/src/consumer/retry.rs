use std::{collections::BTreeMap, time::Duration};

use postrider_core::{Capabilities, Delay, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use crate::error::{ErrorClass, HandlerError};

/// Decides when a failed message is retried, and when it is dead-lettered.
///
/// Messages are retried immediately, then with growing delays. In the serde form, delays are in
/// milliseconds. Consumers apply no policy to an [outage](HandlerError::is_outage) of their store or broker.
///
/// # Example: once a minute, ten times
///
/// ```
/// use std::time::Duration;
/// use postrider::RetryPolicy;
///
/// let policy = RetryPolicy::default()
///     .with_immediate(0)
///     .with_delayed(10)
///     .with_delay(Duration::from_secs(60), 1.0, Duration::from_secs(60));
/// assert_eq!(policy.max_retries(), 10);
/// ```
///
/// # Example: retries for each error class, from a configuration file
///
/// ```
/// use postrider::{ErrorClass, RetryPolicy, consumer::Retries};
///
/// let policy: RetryPolicy = serde_json::from_str(
///     r#"{"classes": {
///         "UNAVAILABLE": {"immediate": 0, "delayed": 12},
///         "INTERNAL": {"immediate": 0, "delayed": 0},
///         "NOT_FOUND": {"immediate": 0, "delayed": 2}
///     }}"#,
/// )?;
/// assert_eq!(policy.retries(ErrorClass::Internal), Retries::NONE);
/// assert_eq!(policy.retries(ErrorClass::Transient), Retries::new(3, 5));
/// assert_eq!(policy.max_retries(), 12);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RetryPolicy {
    /// The number of immediate retries. Default: 3.
    pub immediate: u32,
    /// The number of delayed retries after the immediate ones. Default: 5.
    pub delayed: u32,
    /// The first delay, at most [`max_delay`](Self::max_delay). Default: 1 second.
    #[serde(rename = "first_delay_ms", with = "millis")]
    pub first_delay: Duration,
    /// The factor between successive delays, at least 1. Default: 2.
    pub factor: f64,
    /// The maximum delay. Default: 5 minutes.
    ///
    /// A broker delays a retry by at most 366 days. The delays of an ordered message add up to at most 15 minutes.
    #[serde(rename = "max_delay_ms", with = "millis")]
    pub max_delay: Duration,
    /// How delays are randomized. Default: [`Jitter::Full`].
    pub jitter: Jitter,
    /// The retries of single error classes, including classes that are not
    /// [retryable](ErrorClass::is_retryable) by default.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub classes: BTreeMap<ErrorClass, Retries>,
}

/// How often a message is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retries {
    /// The number of immediate retries.
    pub immediate: u32,
    /// The number of delayed retries after the immediate ones.
    pub delayed: u32,
}

impl Retries {
    /// No retries. The message is dead-lettered.
    pub const NONE: Self = Self::new(0, 0);

    /// Creates a pair of numbers.
    #[must_use]
    pub const fn new(immediate: u32, delayed: u32) -> Self {
        Self { immediate, delayed }
    }

    const fn total(self) -> u32 {
        self.immediate.saturating_add(self.delayed)
    }
}

/// How delays are randomized, so that messages that failed together are not retried together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Jitter {
    /// Delays are not randomized.
    None,
    /// Delays are uniformly distributed between zero and the full delay.
    #[default]
    Full,
}

/// What happens to a failed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// The message is retried immediately.
    RetryNow,
    /// The message is retried after this delay.
    RetryAfter(Duration),
    /// The message is dead-lettered.
    DeadLetter,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            immediate: 3,
            delayed: 5,
            first_delay: Duration::from_secs(1),
            factor: 2.0,
            max_delay: Duration::from_secs(300),
            jitter: Jitter::Full,
            classes: BTreeMap::new(),
        }
    }
}

impl RetryPolicy {
    /// Creates a policy without retries.
    #[must_use]
    pub fn never() -> Self {
        Self::default().with_immediate(0).with_delayed(0)
    }

    /// Sets [`immediate`](Self::immediate).
    #[must_use]
    pub const fn with_immediate(mut self, retries: u32) -> Self {
        self.immediate = retries;
        self
    }

    /// Sets [`delayed`](Self::delayed).
    #[must_use]
    pub const fn with_delayed(mut self, retries: u32) -> Self {
        self.delayed = retries;
        self
    }

    /// Sets [`first_delay`](Self::first_delay), [`factor`](Self::factor) and
    /// [`max_delay`](Self::max_delay).
    #[must_use]
    pub const fn with_delay(mut self, first: Duration, factor: f64, max: Duration) -> Self {
        self.first_delay = first;
        self.factor = factor;
        self.max_delay = max;
        self
    }

    /// Sets [`jitter`](Self::jitter).
    #[must_use]
    pub const fn with_jitter(mut self, jitter: Jitter) -> Self {
        self.jitter = jitter;
        self
    }

    /// Sets the retries of one error class. See [`classes`](Self::classes).
    #[must_use]
    pub fn with_class(mut self, class: ErrorClass, retries: Retries) -> Self {
        self.classes.insert(class, retries);
        self
    }

    /// Returns the retries of an error class.
    #[must_use]
    pub fn retries(&self, class: ErrorClass) -> Retries {
        match self.classes.get(&class) {
            Some(retries) => *retries,
            None if class.is_retryable() => Retries::new(self.immediate, self.delayed),
            None => Retries::NONE,
        }
    }

    /// Returns the maximum number of retries over all error classes.
    #[must_use]
    pub fn max_retries(&self) -> u32 {
        let default = Retries::new(self.immediate, self.delayed).total();
        self.classes.values().map(|retries| retries.total()).fold(default, u32::max)
    }

    /// Decides what happens to a failed message. `previous_failures` includes all error classes,
    /// and `random` is uniformly distributed in `0.0..1.0`.
    #[must_use]
    pub fn decide(&self, error: &HandlerError, previous_failures: u32, random: f64) -> Decision {
        let retries = self.retries(error.class());
        if previous_failures >= retries.total() {
            return Decision::DeadLetter;
        }
        let is_immediate = previous_failures < retries.immediate
            && error.class() != ErrorClass::Throttled
            && error.retry_after().is_none();
        if is_immediate {
            return Decision::RetryNow;
        }
        let delay = self.delay(previous_failures.saturating_sub(retries.immediate));
        let delay = match self.jitter {
            Jitter::None => delay,
            Jitter::Full => delay.mul_f64(random.clamp(0.0, 1.0)),
        };
        Decision::RetryAfter(delay.max(error.retry_after().unwrap_or_default()))
    }

    fn delay(&self, number: u32) -> Duration {
        let exponent = i32::try_from(number).unwrap_or(i32::MAX);
        let seconds = self.first_delay.as_secs_f64() * self.factor.powi(exponent);
        Duration::try_from_secs_f64(seconds)
            .map_or(self.max_delay, |delay| delay.min(self.max_delay))
    }

    /// Errors can ask for a longer one.
    pub(crate) fn longest_delay(&self) -> Duration {
        let delayed = self.classes.values().map(|retries| retries.delayed);
        delayed
            .fold(self.delayed, u32::max)
            .checked_sub(1)
            .map_or(Duration::ZERO, |it| self.delay(it))
    }

    pub(crate) fn max_total_delay(&self) -> Duration {
        // Later delays are taken as equal.
        const MAX_COUNTED: u32 = 1_000;
        let delayed = self.classes.values().map(|retries| retries.delayed);
        let delayed = delayed.fold(self.delayed, u32::max);
        let rest = self.delay(MAX_COUNTED).saturating_mul(delayed.saturating_sub(MAX_COUNTED));
        (0..delayed.min(MAX_COUNTED))
            .fold(rest, |total, number| total.saturating_add(self.delay(number)))
    }

    /// The maximum number of failures of a message that has not crashed its process. Unknown if the
    /// broker also counts released messages.
    pub(crate) fn max_failures(&self, capabilities: &Capabilities) -> Option<u32> {
        capabilities.uncounted_release.then(|| self.max_retries())
    }

    pub(crate) fn check_delays(&self) -> Result<()> {
        let Self { first_delay, factor, max_delay, .. } = *self;
        let why = if !factor.is_finite() || factor < 1.0 {
            format!("the factor of the retry policy is {factor}; set at least 1")
        } else if first_delay > max_delay {
            format!(
                "the first delay of the retry policy is {first_delay:?}, but its maximum delay is {max_delay:?}; raise that too"
            )
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "start", why))
    }

    fn lacks_delays(&self, capabilities: &Capabilities) -> bool {
        let is_delayed =
            self.delayed > 0 || self.classes.values().any(|retries| retries.delayed > 0);
        is_delayed && capabilities.delayed_retry == Delay::None
    }

    pub(crate) fn check(&self, delivery_limit: u32, capabilities: &Capabilities) -> Result<()> {
        self.check_delays()?;
        let max_retries = self.max_retries();
        if max_retries >= delivery_limit {
            let why = format!(
                "the retry policy has {max_retries} retries, but the delivery limit of the queue is \
                 {delivery_limit}; raise the limit above the retries, or retry less"
            );
            return Err(Error::new(ErrorKind::Invalid, "start", why));
        }
        if self.lacks_delays(capabilities) {
            let why = "the broker does not support delayed retries; set their number to 0";
            return Err(Error::new(ErrorKind::Unsupported, "start", why));
        }
        Ok(())
    }
}

mod millis {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, proptest};

    use super::*;

    const fn after(seconds: u64) -> Decision {
        Decision::RetryAfter(Duration::from_secs(seconds))
    }

    #[test]
    fn default_policy_retries_immediately_then_with_growing_delays() {
        let policy = RetryPolicy::default().with_jitter(Jitter::None);
        let error = HandlerError::transient("busy");
        let decisions: Vec<_> =
            (0..=8).map(|failures| policy.decide(&error, failures, 0.5)).collect();
        let now = Decision::RetryNow;
        assert_eq!(
            decisions,
            [
                now,
                now,
                now,
                after(1),
                after(2),
                after(4),
                after(8),
                after(16),
                Decision::DeadLetter
            ]
        );
    }

    #[test]
    fn error_class_selects_the_decision() {
        let policy = RetryPolicy::default();
        for class in ErrorClass::ALL {
            let decision = policy.decide(&HandlerError::new(class, ""), 0, 0.0);
            let expected = match class {
                ErrorClass::Throttled => Decision::RetryAfter(Duration::ZERO),
                class if class.is_retryable() => Decision::RetryNow,
                _ => Decision::DeadLetter,
            };
            assert_eq!(decision, expected, "{class}");
        }
    }

    #[test]
    fn errors_can_set_the_delay() {
        let throttled = HandlerError::throttled("full", Duration::from_secs(7));
        assert_eq!(RetryPolicy::default().decide(&throttled, 0, 0.9), after(7));
    }

    #[test]
    fn classes_can_have_their_own_retries() {
        let policy = RetryPolicy::default()
            .with_jitter(Jitter::None)
            .with_class(ErrorClass::Internal, Retries::NONE)
            .with_class(ErrorClass::NotFound, Retries::new(1, 1))
            .with_class(ErrorClass::Unavailable, Retries::new(0, 12));
        let decide = |class, failures| policy.decide(&HandlerError::new(class, ""), failures, 0.5);
        assert_eq!(decide(ErrorClass::Internal, 0), Decision::DeadLetter);
        assert_eq!(decide(ErrorClass::NotFound, 0), Decision::RetryNow);
        assert_eq!(decide(ErrorClass::NotFound, 1), after(1));
        assert_eq!(decide(ErrorClass::NotFound, 2), Decision::DeadLetter);
        assert_eq!(decide(ErrorClass::Unavailable, 0), after(1));
        assert_eq!(decide(ErrorClass::Unavailable, 11), after(300));
        // Failures of other classes count, too.
        assert_eq!(decide(ErrorClass::Transient, 11), Decision::DeadLetter);
        assert_eq!(decide(ErrorClass::Invalid, 0), Decision::DeadLetter);
    }

    fn check(policy: &RetryPolicy, limit: u32, capabilities: &Capabilities) -> Option<ErrorKind> {
        policy.check(limit, capabilities).err().map(|error| error.kind())
    }

    #[test]
    fn check_includes_the_retries_of_classes() {
        let mut capabilities = Capabilities::minimal();
        let policy = RetryPolicy::never().with_class(ErrorClass::Unavailable, Retries::new(0, 20));
        assert_eq!(check(&policy, 20, &capabilities), Some(ErrorKind::Invalid));
        assert_eq!(check(&policy, 21, &capabilities), Some(ErrorKind::Unsupported));
        capabilities.delayed_retry = Delay::Queues;
        assert_eq!(check(&policy, 21, &capabilities), None);
    }

    #[test]
    fn check_refuses_policies_that_queue_or_broker_do_not_support() {
        let mut capabilities = Capabilities::minimal();
        let default = RetryPolicy::default();
        assert_eq!(check(&default, 20, &capabilities), Some(ErrorKind::Unsupported));
        capabilities.delayed_retry = Delay::Native;
        assert_eq!(check(&default, 20, &capabilities), None);
        assert_eq!(check(&default, 8, &capabilities), Some(ErrorKind::Invalid));
        let capped = RetryPolicy { first_delay: Duration::from_secs(3_600), ..default.clone() };
        assert_eq!(check(&capped, 20, &capabilities), Some(ErrorKind::Invalid));
        let shrinking = default.with_delay(Duration::ZERO, 0.5, Duration::ZERO);
        assert_eq!(check(&shrinking, 20, &capabilities), Some(ErrorKind::Invalid));
    }

    #[test]
    fn round_trips_through_json() {
        let policy: RetryPolicy =
            serde_json::from_str(r#"{"delayed": 2, "first_delay_ms": 250}"#).unwrap();
        assert_eq!(policy.immediate, 3);
        assert_eq!(policy.first_delay, Duration::from_millis(250));
        let json = serde_json::to_string(&policy).unwrap();
        assert_eq!(serde_json::from_str::<RetryPolicy>(&json).unwrap(), policy);
        assert!(serde_json::from_str::<RetryPolicy>(r#"{"dealyed": 2}"#).is_err());
    }

    proptest! {
        #[test]
        fn retries_and_delays_stay_within_their_limits(
            immediate in 0_u32..10, delayed in 0_u32..2_000, first in 0_u64..100_000,
            factor in 1.0_f64..100.0, max in 0_u64..1_000_000, random in 0.0_f64..1.0,
        ) {
            let max = Duration::from_millis(max);
            let policy = RetryPolicy::default()
                .with_immediate(immediate)
                .with_delayed(delayed)
                .with_delay(Duration::from_millis(first), factor, max);
            let error = HandlerError::transient("");
            for failures in 0..policy.max_retries() {
                let is_valid = match policy.decide(&error, failures, random) {
                    Decision::RetryNow => failures < immediate,
                    Decision::RetryAfter(delay) => failures >= immediate && delay <= max,
                    Decision::DeadLetter => false,
                };
                prop_assert!(is_valid);
            }
            let last = policy.decide(&error, policy.max_retries(), random);
            prop_assert!(last == Decision::DeadLetter);
        }
    }
}

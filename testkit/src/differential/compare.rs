use postrider_core::{Capabilities, QueueKind};

use super::{
    differences::{CLASSIC_ATTEMPTS, COUNTED_RELEASE, DEAD_LETTER_ATTEMPTS, REJECT_REASON},
    outcome::{MessageRecord, Outcome, Received},
    run::Protocol,
};

const REASON_HEADER: &str = "postrider-reason";

/// Compares outcomes, except for known differences.
#[derive(Debug, Clone, Copy)]
pub(super) struct Comparison<'a> {
    pub(super) memory: &'a Capabilities,
    pub(super) rabbitmq: &'a Capabilities,
    pub(super) protocol: Option<Protocol>,
}

impl Comparison<'_> {
    /// Returns the names of the ignored differences, or a description of the others.
    pub(super) fn compare(
        self,
        memory: &Outcome,
        rabbitmq: &Outcome,
        kind_of: impl Fn(&str) -> QueueKind,
    ) -> Result<Vec<&'static str>, String> {
        let mut ignored = Vec::new();
        let is_same = match (memory, rabbitmq) {
            (Outcome::Deliveries(memory), Outcome::Deliveries(rabbitmq)) => {
                memory.len() == rabbitmq.len()
                    && memory.iter().zip(rabbitmq).all(|pair| match pair {
                        (Received::Message(memory), Received::Message(rabbitmq)) => {
                            let kind = kind_of(&memory.queue);
                            self.is_same(memory, rabbitmq, kind, &mut ignored)
                        }
                        (memory, rabbitmq) => memory == rabbitmq,
                    })
            }
            (memory, rabbitmq) => memory == rabbitmq,
        };
        if is_same {
            Ok(ignored)
        } else {
            Err(format!("in memory: {memory:#?}\non the broker: {rabbitmq:#?}"))
        }
    }

    fn is_same(
        self,
        memory: &MessageRecord,
        rabbitmq: &MessageRecord,
        kind: QueueKind,
        ignored: &mut Vec<&'static str>,
    ) -> bool {
        let received_attempt = rabbitmq.attempt;
        let (mut memory, mut rabbitmq) = (memory.clone(), rabbitmq.clone());
        if self.memory.reject_reason != self.rabbitmq.reject_reason {
            let before = memory.headers.len() + rabbitmq.headers.len();
            memory.headers.retain(|(name, _)| name != REASON_HEADER);
            rabbitmq.headers.retain(|(name, _)| name != REASON_HEADER);
            if memory.headers.len() + rabbitmq.headers.len() < before {
                ignored.push(REJECT_REASON);
            }
        }
        let is_inexact = kind == QueueKind::Classic && !self.rabbitmq.exact_attempts;
        let counts_releases = kind == QueueKind::Quorum
            && self.memory.uncounted_release
            && !self.rabbitmq.uncounted_release;
        let is_dead_letter = memory.is_dead_letter();

        // Over AMQP 1.0, dead letters have at least the counts of the in-memory broker. Classic queues
        // and old versions do not report failures reliably.
        let attempt = |record: &MessageRecord| {
            if is_inexact { record.attempt.min(2) } else { record.attempt }
        };
        let has_higher_counts = attempt(&rabbitmq) >= attempt(&memory)
            && (is_inexact || counts_releases || rabbitmq.failures >= memory.failures);
        if is_dead_letter
            && self.protocol == Some(Protocol::Amqp10)
            && rabbitmq.redelivered
            && has_higher_counts
        {
            if rabbitmq.counts() != memory.counts() {
                ignored.push(DEAD_LETTER_ATTEMPTS);
            }
            rabbitmq.set_counts(memory.counts());
        }

        // A redelivery before dead-lettering raises the attempt to one more than the failures.
        let attempt_of_redelivered = rabbitmq.failures.max(u32::from(is_inexact)) + 1;
        if is_dead_letter
            && self.protocol.is_some()
            && rabbitmq.redelivered
            && rabbitmq.attempt > memory.attempt
            && rabbitmq.attempt == attempt_of_redelivered
        {
            ignored.push(DEAD_LETTER_ATTEMPTS);
            (rabbitmq.attempt, rabbitmq.redelivered) = (memory.attempt, memory.redelivered);
        }

        if (memory.attempt, memory.failures) != (rabbitmq.attempt, rabbitmq.failures) {
            let min_failures = if is_dead_letter { 0 } else { memory.failures };
            if is_inexact && rabbitmq.failures <= memory.failures {
                ignored.push(CLASSIC_ATTEMPTS);
                memory.attempt = memory.attempt.min(2);
                rabbitmq.attempt = rabbitmq.attempt.min(2);
                rabbitmq.failures = memory.failures;
            } else if counts_releases
                && (min_failures..received_attempt).contains(&rabbitmq.failures)
            {
                ignored.push(COUNTED_RELEASE);
                rabbitmq.failures = memory.failures;
            }
        }
        memory == rabbitmq
    }
}

//! Finds the messages that have made a batch fail.
//!
//! The error of a bad row often looks like that of an outage, in which halving would double the calls at each step. So
//! halving starts only after a single message has succeeded. If a few single messages fail, the others share the error
//! without a call, unless it would dead-letter them.

use super::{
    batching::Rules,
    call::{BatchHandler, Called, Member},
};
use crate::{
    background::Conflicts,
    consumer::{Decision, RetryPolicy},
    error::{ErrorClass, HandlerError},
};

/// This many messages that fail alone indicate an outage. With two, one bad message never costs another one a retry.
const MAX_PROBES: u32 = 2;

/// The same after a success, in a row.
const MAX_FAILURES_IN_A_ROW: u32 = 8;

struct Search<T, R> {
    /// The groups that have failed together, with their errors.
    failed: Vec<(Vec<Member<T, R>>, HandlerError)>,
    has_succeeded: bool,
    /// The messages that have failed alone since the last success.
    failed_alone: u32,
}

impl<T, R> Search<T, R> {
    fn record(&mut self, called: Called<T, R>) {
        match called {
            Called::Succeeded => (self.has_succeeded, self.failed_alone) = (true, 0),
            Called::Skipped => {}
            Called::FailedAlone => self.failed_alone += 1,
            Called::Failed(members, error) => self.failed.push((members, error)),
        }
    }
}

/// Calls the handler until each member has its outcome.
pub(super) async fn handle<T: Send + 'static, R: Send + 'static>(
    handler: &BatchHandler<T, R>,
    members: Vec<Member<T, R>>,
    rules: &Rules,
) {
    // Shared by all calls, because a bad message can cause a conflict in each.
    let (mut conflicts, limit) = (Conflicts::new(), rules.handler_timeout);
    let mut search = Search { failed: Vec::new(), has_succeeded: false, failed_alone: 0 };
    search.record(handler.call(members, limit, &mut conflicts).await);
    while let Some((mut members, error)) = search.failed.pop() {
        if search.has_succeeded && search.failed_alone < MAX_FAILURES_IN_A_ROW {
            let later = members.split_off(members.len() / 2);
            search.record(handler.call(members, limit, &mut conflicts).await);
            search.record(handler.call(later, limit, &mut conflicts).await);
            continue;
        }
        // Random, so that the same bad messages do not pass for an outage again.
        let position = members[0].context.env().random_unit() * members.len() as f64;
        let member = members.remove((position as usize).min(members.len() - 1));
        let is_outage = reports_outage(&error) || search.failed_alone >= MAX_PROBES;
        if is_outage && !would_be_dead_lettered(&member, &error, &rules.policy) {
            member.end(Err(error.clone()));
        } else {
            search.record(handler.call(vec![member], limit, &mut conflicts).await);
        }
        if !members.is_empty() {
            search.failed.push((members, error));
        }
    }
}

fn reports_outage(error: &HandlerError) -> bool {
    matches!(error.class(), ErrorClass::Unavailable | ErrorClass::Throttled)
}

fn would_be_dead_lettered<T, R>(
    member: &Member<T, R>,
    error: &HandlerError,
    policy: &RetryPolicy,
) -> bool {
    // Retries in the process only count as attempts.
    let info = member.context.info();
    let failures = info.failures.max(info.attempt.saturating_sub(1));
    policy.decide(error, failures, 0.0) == Decision::DeadLetter
}

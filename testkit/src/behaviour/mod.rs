//! Behaviour tests that every transport must pass.
//!
//! Each behaviour is an async function. The name of its test consists of module and function, for example
//! `settlement::ack_removes_message`. Behaviours check the contract of `postrider-core` on any supported broker.

mod admin;
mod base;
mod browsing;
#[cfg(feature = "patterns")]
pub(crate) mod calls;
mod churn;
mod closing;
mod confirms;
mod dead_letter;
mod delay;
mod delivery_limit;
mod exceptions;
mod exclusive;
mod expiry;
mod faults;
#[cfg(test)]
mod flawed;
mod headers;
mod length_limits;
mod malformed_messages;
mod message_size;
mod need;
mod prefetch;
mod priority;
mod publishing;
mod recovery;
mod replies;
mod retry_delay;
mod routing;
mod rules;
mod settlement;
mod single_active_consumer;
mod support;
mod topology;
mod watermill;

use std::{any, process::ExitCode, sync::Arc};

use futures_util::future::LocalBoxFuture;
use postrider_core::Capability;
#[cfg(feature = "patterns")]
use postrider_core::ReplyMode;

pub(crate) use self::exceptions::Exceptions;
#[doc(hidden)]
pub use self::need::Need;
use crate::{
    TestContext,
    harness::{BrokerHarness, Fault},
    runner,
};

/// Runs the suite with the arguments of the command line, for a test target with `harness = false`.
///
/// Behaviours that do not apply count as ignored, with the missing requirement. Fails if a broker cannot be
/// reached. Without the capability `topology`, the behaviours get their queues from
/// [`TestBroker::create_queue`](crate::harness::TestBroker::create_queue). `--report-time` prints the duration of each test.
#[must_use]
pub fn main(harnesses: &[Arc<dyn BrokerHarness>]) -> ExitCode {
    runner::main(harnesses, None)
}

/// As [`main`], and compares the behaviours that do not apply with `list`, so that a lost capability or fault cannot skip
/// tests unnoticed.
///
/// Each harness gets the test `matches_list_of_exceptions`, which prints the lines that are missing. Start with an empty
/// file, and pass it with `include_str!`.
///
/// ```text
/// # Sections name one or more harnesses. A harness can have several sections.
/// [my-broker my-old-broker]
/// unsupported: The broker has no direct replies.
///     calls::direct::*
///     replies::does_not_redeliver_direct_replies
/// ```
///
/// | group | its behaviours |
/// |---|---|
/// | `unsupported` | must lack a capability or a fault |
/// | `optional` | may lack a fault, which depends on the servers that run |
/// | `skipped` | do not run, for the given reason |
#[must_use]
pub fn main_with_list(harnesses: &[Arc<dyn BrokerHarness>], list: &str) -> ExitCode {
    runner::main(harnesses, Some(list))
}

pub(crate) struct Behaviour {
    name: String,
    needs: Vec<Need>,
    rule: Option<&'static str>,
    run: Arc<dyn Fn(TestContext) -> LocalBoxFuture<'static, ()> + Send + Sync>,
}

impl Behaviour {
    /// Creates a behaviour from a function that panics on failure, and names it after the
    /// function's path.
    pub(crate) fn new<F, Fut>(run: F, needs: &'static [Need]) -> Self
    where
        F: Fn(TestContext) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let path = any::type_name::<F>();
        Self {
            name: path.split_once("behaviour::").map_or(path, |(_, name)| name).to_owned(),
            needs: needs.to_vec(),
            rule: None,
            run: Arc::new(move |ctx| Box::pin(run(ctx))),
        }
    }

    /// Adds the parts of `topology` that it needs.
    fn needing(mut self, capabilities: &[Capability]) -> Self {
        self.needs.extend(capabilities.iter().copied().map(Need::Capability));
        self
    }

    const fn rule(mut self, rule: &'static str) -> Self {
        self.rule = Some(rule);
        self
    }

    /// Returns the first line of the message of a failure. Most names state their rule.
    pub(crate) fn broken_rule(&self) -> String {
        let name = self.name.rsplit("::").next().unwrap_or_default().replace('_', " ");
        format!("broken rule: {}", self.rule.unwrap_or(&name))
    }

    /// Returns the behaviour with direct replies, in a module `direct`.
    #[cfg(feature = "patterns")]
    fn direct(&self) -> Self {
        let run = Arc::clone(&self.run);
        Self {
            name: self.name.replacen("::", "::direct::", 1),
            needs: self.needs.iter().copied().chain([Need::DirectReplies]).collect(),
            rule: self.rule,
            run: Arc::new(move |ctx| {
                ctx.set_reply_mode(ReplyMode::Direct);
                run(ctx)
            }),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn needs(&self) -> &[Need] {
        &self.needs
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = Fault> {
        self.needs.iter().filter_map(|need| match need {
            Need::Fault(fault) => Some(*fault),
            _ => None,
        })
    }

    /// Whether it affects all users of the broker.
    pub(crate) fn is_broker_wide(&self) -> bool {
        self.faults().any(Fault::is_broker_wide)
    }

    pub(crate) fn run(&self, ctx: TestContext) -> LocalBoxFuture<'static, ()> {
        (self.run)(ctx)
    }
}

/// Adds needs to all behaviours of a module.
fn all_needing(capabilities: &[Capability], behaviours: Vec<Behaviour>) -> Vec<Behaviour> {
    behaviours.into_iter().map(|behaviour| behaviour.needing(capabilities)).collect()
}

pub(crate) fn behaviours() -> Vec<Behaviour> {
    [
        base::behaviours(),
        publishing::behaviours(),
        message_size::behaviours(),
        confirms::behaviours(),
        settlement::behaviours(),
        delivery_limit::behaviours(),
        dead_letter::behaviours(),
        expiry::behaviours(),
        priority::behaviours(),
        delay::behaviours(),
        length_limits::behaviours(),
        exclusive::behaviours(),
        single_active_consumer::behaviours(),
        headers::behaviours(),
        prefetch::behaviours(),
        topology::behaviours(),
        routing::behaviours(),
        admin::behaviours(),
        browsing::behaviours(),
        closing::behaviours(),
        recovery::behaviours(),
        replies::behaviours(),
        retry_delay::behaviours(),
        watermill::behaviours(),
        churn::behaviours(),
        faults::behaviours(),
        #[cfg(feature = "patterns")]
        calls::behaviours(),
        // Last, since a malformed message can abort the process.
        malformed_messages::behaviours(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_are_unique_and_begin_with_the_module() {
        let behaviours = behaviours();
        let names: HashSet<_> = behaviours.iter().map(Behaviour::name).collect();
        assert_eq!(names.len(), behaviours.len());
        for name in names {
            // These have nested modules.
            let nested = ["faults::", "calls::direct::", "calls::"];
            let name = nested.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
            assert_eq!(name.split("::").count(), 2, "{name}");
        }
    }
}

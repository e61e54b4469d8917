//! Events: publish/subscribe, ordering by key.

mod connections;
mod delivery;
mod event_set;
mod exchanges;
mod failures;
mod keys;
mod migration;
mod ordering;
mod tap;

use postrider_patterns::Subscription;

use crate::support::{Created, Log, Test};

/// Logs the orders that are created.
fn recording(subscription: Subscription, log: &Log<u64>) -> Subscription {
    let log = log.clone();
    subscription.on(move |event: Created, _| {
        log.push(event.order);
        async { Ok(()) }
    })
}

pub(crate) const MODULES: &[&[Test]] = &[
    delivery::TESTS,
    event_set::TESTS,
    exchanges::TESTS,
    keys::TESTS,
    migration::TESTS,
    failures::TESTS,
    connections::TESTS,
    tap::TESTS,
    ordering::order::TESTS,
    ordering::failures::TESTS,
    ordering::draining::TESTS,
    ordering::instances::TESTS,
    ordering::readers::TESTS,
    ordering::batches::TESTS,
];

//! What the consumers of all patterns share: retries, dead letters, middleware.

mod batches;
mod consumer_timeout;
mod copies;
mod dead_letter_queue;
mod dead_letters;
mod existing;
mod malformed;
mod middleware;
mod missing_dead_letter_queue;
mod missing_resources;
mod old_messages;
mod postponing;
mod retries;
mod rolling_deploy;
mod state;

use crate::support::Test;

pub(crate) const MODULES: &[&[Test]] = &[
    retries::TESTS,
    postponing::TESTS,
    rolling_deploy::TESTS,
    batches::collecting::TESTS,
    batches::failures::TESTS,
    batches::stopping::TESTS,
    consumer_timeout::TESTS,
    state::TESTS,
    old_messages::TESTS,
    copies::addresses::TESTS,
    copies::properties::TESTS,
    dead_letter_queue::TESTS,
    dead_letters::inspecting::TESTS,
    dead_letters::moving::TESTS,
    dead_letters::searching::TESTS,
    dead_letters::connection_loss::TESTS,
    existing::TESTS,
    malformed::TESTS,
    missing_dead_letter_queue::TESTS,
    missing_resources::TESTS,
    middleware::stack::TESTS,
    middleware::defaults::TESTS,
    middleware::deduplication::TESTS,
    middleware::outage::TESTS,
    middleware::retention::TESTS,
    middleware::tenants::TESTS,
    middleware::limits::TESTS,
    middleware::circuit_breaker::TESTS,
];

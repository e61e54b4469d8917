//! Reports dead letters to Sentry.

use sentry::{
    ClientInitGuard, ClientOptions,
    integrations::tracing::ErrorLayer,
    protocol::{Context, Event},
};
use tracing_subscriber::{filter::LevelFilter, prelude::*};

pub fn report_errors(options: ClientOptions) -> ClientInitGuard {
    tracing_subscriber::registry().with(ErrorLayer::new().with_filter(LevelFilter::ERROR)).init();
    sentry::init(options.before_send(group_by_queue))
}

// All dead letters have the same text, so Sentry would show them as one issue.
fn group_by_queue(mut event: Event<'static>) -> Option<Event<'static>> {
    if let Some(Context::Other(fields)) = event.contexts.get("Rust Tracing Fields")
        && let Some(queue) = fields.get("queue")
    {
        event.fingerprint = vec!["{{ default }}".into(), queue.to_string().into()].into();
    }
    Some(event)
}

//! Collects the panics and logs of the thread that runs a simulation.

use std::{
    cell::RefCell,
    fmt::{self, Write},
    panic,
    sync::{Arc, Once},
};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Field,
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, Interest, set_default},
};

use super::timeline::Timeline;

thread_local! {
    /// `None` outside a simulation.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Collects until it is dropped.
pub(super) struct Capture {
    _logs: DefaultGuard,
}

impl Capture {
    pub(super) fn begin(timeline: &Arc<Timeline>) -> Self {
        static HOOK: Once = Once::new();
        // Tokio hides the panics of tasks, and each run of the shrinking would print its own.
        HOOK.call_once(|| {
            let usual = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                let collect = |panics: &RefCell<Option<Vec<String>>>| {
                    let place = info.location().map(ToString::to_string).unwrap_or_default();
                    let text =
                        format!("{}\nat {place}", info.payload_as_str().unwrap_or("a panic"));
                    panics.borrow_mut().as_mut().map(|panics| panics.push(text))
                };
                if !matches!(PANICS.try_with(collect), Ok(Some(()))) {
                    usual(info);
                }
            }));
        });
        PANICS.set(Some(Vec::new()));
        Self { _logs: set_default(Logs(Arc::clone(timeline))) }
    }

    #[expect(clippy::unused_self, reason = "there are panics only while it lives")]
    pub(super) fn first_panic(&self) -> Option<String> {
        PANICS.with_borrow(|panics| panics.as_ref()?.first().cloned())
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        PANICS.set(None);
    }
}

/// Writes Postrider's warnings to the timeline, and the events of other crates from the level `INFO` on.
struct Logs(Arc<Timeline>);

impl Subscriber for Logs {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_own = metadata.target().starts_with("postrider");
        metadata.is_event() && *metadata.level() <= if is_own { Level::WARN } else { Level::INFO }
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        self.0.log(text);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

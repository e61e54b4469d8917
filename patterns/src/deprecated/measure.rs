//! The middleware that records metrics under their old names.
//!
//! It omits `postrider_lag_seconds`, which is the name of a built-in metric in Prometheus.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, PoisonError},
};

use async_trait::async_trait;
use metrics::{SharedString, counter, gauge, histogram};
use postrider_core::{
    DeliveryInfo, Env, Envelope, Error, MAX_NAME_BYTES, Message, Publisher, Verdict,
};
use tokio::time::Instant;

use super::observed_publisher::{ObservedPublisher, Observer, destination, verdict_text};
use crate::{Context, HandlerError, Middleware, Next, Outcome, PublisherMiddleware};

/// Per label. Senders choose the types of messages, and each value is a time series.
const MAX_VALUES: usize = 200;

#[doc(hidden)]
#[deprecated(note = "remove it; all patterns record metrics")]
#[derive(Debug, Clone, Default)]
pub struct Measure {
    labels: Arc<Labels>,
}

#[derive(Debug, Default)]
struct Labels {
    queues: Values,
    types: Values,
    destinations: Values,
}

#[derive(Debug, Default)]
struct Values(Mutex<HashSet<Arc<str>>>);

impl Values {
    fn bounded(&self, value: &str) -> SharedString {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(value) = known.get(value) {
            return SharedString::from_shared(Arc::clone(value));
        }
        if known.len() >= MAX_VALUES || value.len() > MAX_NAME_BYTES {
            return SharedString::const_str("other");
        }
        let value = Arc::<str>::from(value);
        known.insert(Arc::clone(&value));
        SharedString::from_shared(value)
    }
}

impl Measure {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn queue(&self, queue: &str) -> SharedString {
        self.labels.queues.bounded(queue)
    }

    fn type_of(&self, message: &Message) -> SharedString {
        self.labels.types.bounded(message.message_type.as_deref().unwrap_or("none"))
    }
}

#[async_trait]
impl Middleware for Measure {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let (queue, message) = (self.queue(context.queue()), context.message());
        let message_type = self.type_of(message);
        let in_flight = InFlight::begin(queue.clone());
        let began = context.env().now();
        let result = next.run(context).await;
        drop(in_flight);
        let labels = [("queue", queue), ("type", message_type)];
        match &result {
            Err(error) if error.is_released() || error.postponed().is_some() => return result,
            Err(error) => {
                let [queue, message_type] = labels.clone();
                let class = ("class", SharedString::const_str(error.class().as_str()));
                counter!("postrider_failures_total", &[queue, message_type, class]).increment(1);
            }
            Ok(()) => {}
        }
        histogram!("postrider_handling_seconds", &labels).record(context.env().now() - began);
        result
    }

    fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        counter!(
            "postrider_consumed_total",
            "queue" => self.queue(&info.queue),
            "type" => self.type_of(&envelope.message),
            "outcome" => outcome.as_str(),
        )
        .increment(1);
    }
}

struct InFlight(SharedString);

impl InFlight {
    fn begin(queue: SharedString) -> Self {
        gauge!("postrider_in_flight", "queue" => queue.clone()).increment(1);
        Self(queue)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        gauge!("postrider_in_flight", "queue" => self.0.clone()).decrement(1);
    }
}

impl PublisherMiddleware for Measure {
    fn around(&self, inner: Arc<dyn Publisher>, env: &Env) -> Arc<dyn Publisher> {
        Arc::new(ObservedPublisher { observer: self.clone(), inner, env: env.clone() })
    }
}

pub(super) struct Sending {
    destination: SharedString,
    message_type: SharedString,
    began: Instant,
}

impl Observer for Measure {
    type Sending = Sending;

    fn begin(&self, envelope: &mut Envelope, env: &Env) -> Sending {
        Sending {
            destination: self.labels.destinations.bounded(destination(&envelope.address)),
            message_type: self.type_of(&envelope.message),
            began: env.now(),
        }
    }

    fn end(sending: Sending, outcome: Result<&Verdict, &Error>) {
        let Sending { destination, message_type, began } = sending;
        if outcome.is_ok() {
            histogram!("postrider_publish_seconds", "destination" => destination.clone())
                .record(began.elapsed());
        }
        let outcome = outcome.map_or("failed", verdict_text).into();
        let labels = [("destination", destination), ("type", message_type), ("outcome", outcome)];
        counter!("postrider_published_total", &labels).increment(1);
    }
}

#[cfg(all(test, feature = "admin"))]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use postrider_core::Address;

    use super::*;

    #[test]
    fn records_under_the_old_names() {
        let (recorder, measure) = (PrometheusBuilder::new().build_recorder(), Measure::new());
        let mut envelope = Envelope::new(Address::queue("q"), Message::new("").with_type("t"));
        metrics::with_local_recorder(&recorder, || {
            Measure::end(measure.begin(&mut envelope, &Env::system()), Ok(&Verdict::Accepted));
        });
        let text = recorder.handle().render();
        let line = r#"postrider_published_total{destination="q",type="t",outcome="accepted"} 1"#;
        assert!(text.contains(line), "{text}");
    }
}

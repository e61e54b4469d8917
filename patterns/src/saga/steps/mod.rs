//! Sagas from a list of steps, which clients in any language can start.
//!
//! The steps run one after the other. If one fails, the finished ones are compensated, the latest first. [`Sagas`]
//! contains the function for them, with the name [`StepSaga::NAME`].
//!
//! For a saga that is defined in Rust, prefer a [function](crate::saga) and `ServiceBuilder::saga_fn`.
//!
//! # Example
//!
//! ```
//! use postrider::{Context, RpcServer, Sagas, saga::steps::{SagaStep, Status, StepSaga}};
//! use serde_json::json;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let store = postrider::store("memory:").await?;
//! let _inventory = RpcServer::new("inventory")
//!     .method_named("reserve", |_order: u64, _: Context| async { Ok(()) })
//!     .method_named("release", |_order: u64, _: Context| async { Ok(()) })
//!     .idempotent_with(&store)
//!     .start(&transport)
//!     .await?;
//! // Handlers for names without a dot.
//! let _handlers = RpcServer::new(StepSaga::SERVICE)
//!     .method_named("ship", |order: u64, _: Context| async move { Ok(format!("parcel {order}")) })
//!     .idempotent_with(&store)
//!     .start(&transport)
//!     .await?;
//! let sagas = Sagas::new(&transport, &store).start().await?;
//!
//! let steps = vec![
//!     SagaStep::new("stock", "inventory.reserve", json!(7)).compensated_by("inventory.release", json!(7)),
//!     SagaStep::new("delivery", "ship", json!(7)),
//! ];
//! sagas.run::<()>(StepSaga::NAME, "order-7", &StepSaga { steps }).await?;
//!
//! let report = sagas.report("order-7").await?.unwrap();
//! assert_eq!(report.status, Status::Completed);
//! assert_eq!(report.steps[1].result, Some(json!("parcel 7")));
//! # Ok(())
//! # }
//! ```
//!
//! [`Sagas`]: crate::saga::Sagas

mod report;

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    error::HandlerError,
    saga::{
        format::{Call, Method},
        function::Saga,
    },
};

pub use self::report::{Report, Status, StepReport, StepStatus};

/// A saga with more steps takes long to load after a crash.
const MAX_STEPS: usize = 1_000;

/// A saga as data: a list of steps.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct StepSaga {
    /// The steps, in order.
    pub steps: Vec<SagaStep>,
}

/// A step as data: a call, and the call that compensates it.
///
/// The name `inventory.reserve` calls the method `reserve` of the service `inventory`. A name without a dot is a method
/// of the service [`StepSaga::SERVICE`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaStep {
    /// Identifies the step in its saga.
    pub step_id: String,
    /// The method that does the step.
    pub action_name: String,
    /// The method that compensates the step. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compensate_name: Option<String>,
    /// The parameters of the action. Default: an empty map.
    #[serde(default = "empty")]
    pub action_data: Value,
    /// The parameters of the compensation. Default: an empty map.
    #[serde(default = "empty")]
    pub compensate_data: Value,
    /// The maximum number of retries of the action. Default: 3.
    #[serde(default = "default_retries")]
    pub max_retries: u32,
    /// The timeout of each attempt, in seconds in the serde form. Default: 5 minutes.
    #[serde(default = "default_timeout", with = "seconds")]
    pub timeout: Duration,
}

impl SagaStep {
    /// Creates a step without a compensation.
    pub fn new(
        step_id: impl Into<String>,
        action_name: impl Into<String>,
        action_data: Value,
    ) -> Self {
        Self {
            step_id: step_id.into(),
            action_name: action_name.into(),
            compensate_name: None,
            action_data,
            compensate_data: empty(),
            max_retries: default_retries(),
            timeout: default_timeout(),
        }
    }

    /// Sets the compensation.
    #[must_use]
    pub fn compensated_by(mut self, name: impl Into<String>, data: Value) -> Self {
        (self.compensate_name, self.compensate_data) = (Some(name.into()), data);
        self
    }
}

impl StepSaga {
    /// The name of the saga function for steps.
    pub const NAME: &'static str = "step_saga";

    /// The service for names without a dot: `saga_steps`.
    ///
    /// To register handlers in the same process, start an [`RpcServer`](crate::RpcServer) with this name.
    pub const SERVICE: &'static str = "saga_steps";

    /// The saga function.
    pub(super) async fn run(saga: Saga, input: Self) -> Result<(), HandlerError> {
        for step in &input.steps {
            let (service, method) = target(&step.action_name);
            let call = saga
                .call_named::<Value>(service, method, &step.action_data)
                .retries(step.max_retries)
                .timeout(step.timeout);
            let call = match &step.compensate_name {
                Some(name) => {
                    let (service, method) = target(name);
                    call.with_undo(Call::new(service, Method::named(method), &step.compensate_data))
                }
                None => call,
            };
            call.await?;
        }
        Ok(())
    }

    /// Returns all actions and compensations.
    pub(super) fn calls(self) -> impl Iterator<Item = Call> {
        let call = |(name, params): (String, Value)| {
            let (service, method) = target(&name);
            Call {
                service: service.to_owned(),
                method: method.to_owned(),
                params,
                version: None,
                former_names: &[],
                addressee: None,
                entity_type: None,
                undone_entity: None,
            }
        };
        self.steps.into_iter().flat_map(move |step| {
            let compensation = step.compensate_name.map(|name| (name, step.compensate_data));
            [(step.action_name, step.action_data)].into_iter().chain(compensation).map(call)
        })
    }

    /// Finds mistakes of clients before the saga starts. The function cannot do this: with other rules in a new release,
    /// it would not repeat its journal.
    pub(super) fn check(&self) -> Result<(), HandlerError> {
        let count = self.steps.len();
        if count > MAX_STEPS {
            let reason = format!("the saga has {count} steps; the maximum is {MAX_STEPS}");
            return Err(HandlerError::invalid(reason));
        }
        let mut step_ids = HashSet::new();
        self.steps.iter().try_for_each(|step| {
            let names = [Some(&step.action_name), step.compensate_name.as_ref()];
            let invalid = names.into_iter().flatten().find(|name| {
                let (service, method) = target(name);
                service.is_empty() || method.is_empty()
            });
            let reason = if !step_ids.insert(&step.step_id) {
                "another step has the same ID".to_owned()
            } else if let Some(name) = invalid {
                format!("'{name}' names no method; write 'service.method'")
            } else if step.compensate_name.is_none()
                && !step.compensate_data.is_null()
                && step.compensate_data != empty()
            {
                "it has 'compensate_data', but no 'compensate_name'".to_owned()
            } else if step.timeout.is_zero() {
                "the timeout is zero".to_owned()
            } else {
                return Ok(());
            };
            Err(HandlerError::invalid(format!("step '{}': {reason}", step.step_id)))
        })
    }
}

/// Returns the service and the method.
fn target(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((StepSaga::SERVICE, name))
}

fn empty() -> Value {
    Value::Object(Map::new())
}

const fn default_retries() -> u32 {
    3
}

const fn default_timeout() -> Duration {
    Duration::from_secs(300)
}

mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        time.as_secs_f64().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        Duration::try_from_secs_f64(f64::deserialize(from)?).map_err(Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn decode(steps: &Value) -> Result<StepSaga, String> {
        let saga: StepSaga =
            serde_json::from_value(json!({ "steps": steps })).map_err(|error| error.to_string())?;
        saga.check().map_err(|error| error.to_string())?;
        Ok(saga)
    }

    #[test]
    fn missing_fields_have_defaults() {
        let saga = decode(&json!([{"step_id": "a", "action_name": "shop.reserve"}])).unwrap();
        assert_eq!(saga.steps, [SagaStep::new("a", "shop.reserve", json!({}))]);
        let saga = decode(&json!([{"step_id": "a", "action_name": "b", "timeout": 0.5}])).unwrap();
        assert_eq!(saga.steps[0].timeout, Duration::from_millis(500));
    }

    #[test]
    fn mistakes_are_described() {
        let many: Vec<_> = (0..=MAX_STEPS)
            .map(|id| json!({"step_id": id.to_string(), "action_name": "a"}))
            .collect();
        for (steps, reason) in [
            (json!([{"action_name": "a"}]), "missing field `step_id`"),
            (json!([{"step_id": "a", "action_name": "shop."}]), "'shop.' names no method"),
            (
                json!([{"step_id": "a", "action_name": "a", "compensate_name": ""}]),
                "'' names no method",
            ),
            (json!([{"step_id": "a", "action_name": "a", "timeout": 0}]), "the timeout is zero"),
            (json!([{"step_id": "a", "action_name": "a", "timeout": -1}]), "negative"),
            (
                json!([{"step_id": "a", "action_name": "a"}, {"step_id": "a", "action_name": "b"}]),
                "step 'a': another step",
            ),
            (json!(many), "1001 steps"),
        ] {
            let error = decode(&steps).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}

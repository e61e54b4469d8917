//! The stored form of a child, a task or an event that a saga sends.

use std::{panic::AssertUnwindSafe, sync::Arc};

use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::encoded::Encoded;
use crate::{
    codec::from_json_value,
    consumer::Context,
    error::{HandlerError, PublishError},
    message::headers,
    pubsub::{Event, EventBus},
    store::Changes,
    work_queue::{SubmitOptions, Task, WorkQueue},
};

/// The input of a child saga, a task, or an event.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Payload {
    /// The name of the saga function, or the type of the message.
    pub name: String,
    /// The value.
    pub data: Value,
    /// The [version](crate::version) of the type, unless it is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// The [chosen ID](crate::saga::Step::id) of a child.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<String>,
    /// A replay also accepts these in the journal.
    #[serde(skip)]
    pub(crate) former_names: &'static [&'static str],
    #[serde(skip)]
    pub(crate) route: Route,
}

/// Turns the JSON into a message with the encoding of its type. The commit of the step's turn includes that message, so
/// a payload from a journal needs no route.
#[derive(Debug, Clone, Default)]
pub(crate) enum Route {
    #[default]
    None,
    Task {
        queue: &'static str,
        submit: fn(&WorkQueue, String, &Value, SubmitOptions) -> Result<Changes>,
        /// The wrapper keeps [`Payload`] unwind safe.
        options: Option<Arc<AssertUnwindSafe<SubmitOptions>>>,
    },
    Event(fn(&EventBus, &Value, &Context) -> Result<Changes>),
}

impl Route {
    /// Returns the changes that submit a task. They are empty for other routes.
    pub(crate) fn submit(
        &self,
        queue: &WorkQueue,
        id: String,
        data: &Value,
        cause: &Context,
    ) -> Result<Changes> {
        let Self::Task { submit, options, .. } = self else { return Ok(Changes::new()) };
        let mut options =
            options.as_ref().map(|it| it.0.clone()).unwrap_or_default().caused_by(cause);
        for name in [headers::SAGA_ID, headers::TAG] {
            if let Some(value) = cause.message().headers.get(name) {
                options.headers.set(name, value.clone());
            }
        }
        submit(queue, id, data, options)
    }
}

impl Payload {
    pub(crate) fn child(name: &str, input: &impl Serialize) -> Result<Encoded<Self>, HandlerError> {
        Self::new((name, 1, &[]), input, Route::None)
    }

    pub(crate) fn task<T: Task>(task: &T) -> Result<Encoded<Self>, HandlerError> {
        let submit = |queue: &WorkQueue, id: String, data: &Value, options: SubmitOptions| {
            let options = if options.retention.is_some() { options } else { options.stored() };
            let submitted = queue.outbox_as(id.into(), &restore::<T>(data)?, &options.of::<T>());
            submitted.map_err(PublishError::flatten).map_err(|error| match error.kind() {
                // The saga would repeat its commit for ever, instead of being stuck.
                ErrorKind::Unsupported => {
                    Error::new(ErrorKind::Invalid, "submit", error.message().to_owned())
                        .with_source(error)
                }
                _ => error,
            })
        };
        Self::new(
            (T::TYPE, T::PARAMS_VERSION, T::FORMER_NAMES),
            task,
            Route::Task { queue: T::QUEUE, submit, options: None },
        )
    }

    pub(crate) fn event<E: Event>(event: &E) -> Result<Encoded<Self>, HandlerError> {
        let publish = |bus: &EventBus, data: &Value, cause: &Context| {
            bus.outbox_from(cause, &restore::<E>(data)?).map_err(PublishError::flatten)
        };
        Self::new((E::TYPE, E::VERSION, E::FORMER_NAMES), event, Route::Event(publish))
    }

    fn new(
        (name, version, former_names): (&str, u32, &'static [&'static str]),
        data: &impl Serialize,
        route: Route,
    ) -> Result<Encoded<Self>, HandlerError> {
        let Encoded { value: data, is_lossy } = Encoded::new(data).map_err(|error| {
            HandlerError::invalid(format!("cannot encode '{name}' as JSON: {error}"))
        })?;
        let version = Some(version).filter(|version| *version != 1);
        Ok(Encoded {
            value: Self { name: name.to_owned(), data, version, id: None, former_names, route },
            is_lossy,
        })
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.data, self.version) == (&other.name, &other.data, other.version)
            && self.id == other.id
    }
}

fn restore<T: DeserializeOwned>(data: &Value) -> Result<T> {
    from_json_value(data).map_err(|error| {
        Error::new(
            ErrorKind::Invalid,
            "encode",
            format!("the type cannot decode its own JSON: {error}"),
        )
    })
}

/// Returns the name by which sagas wait for an event, so that a rename ends no wait.
pub(crate) const fn first_name<E: Event>() -> &'static str {
    match E::FORMER_NAMES {
        [first, ..] => first,
        [] => E::TYPE,
    }
}

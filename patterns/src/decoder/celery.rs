use std::collections::HashMap;

use chrono::{DateTime, Utc};

use super::{DecodeError, Decoded, Decoder, Received, celery_body, received::parse_time};
use crate::codec::Codec;

/// Reads the tasks of Celery, in its protocol 2 with JSON or MessagePack.
///
/// The name of a task is its [type](crate::Task::TYPE), and its arguments are the fields. `eta`, `countdown` and
/// `expires` are honoured. A task with a chain, a chord or callbacks is dead-lettered, because the tasks that follow it
/// would never run. Results are not sent to Celery's backend.
///
/// # Example
///
/// ```
/// use postrider::{Worker, decoder::Celery};
///
/// // In Python: def resize(path, width)
/// let celery = Celery::new().parameters("photos.resize", ["path", "width"]);
/// let worker = Worker::new("celery").decoder(celery);
/// # drop(worker);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "pass it to Worker::decoder"]
pub struct Celery {
    parameters: HashMap<String, Vec<String>>,
}

impl Celery {
    /// Creates a decoder for tasks with keyword arguments.
    pub fn new() -> Self {
        Self::default()
    }

    /// Names the positional arguments of a task, in the order of its Python function. A task with more of them is
    /// dead-lettered.
    pub fn parameters(
        mut self,
        task: impl Into<String>,
        names: impl IntoIterator<Item: Into<String>>,
    ) -> Self {
        self.parameters.insert(task.into(), names.into_iter().map(Into::into).collect());
        self
    }

    fn complete(&self, task: &str, received: &Received<'_>) -> Result<Decoded, DecodeError> {
        let names = self.parameters.get(task).map_or(&[][..], Vec::as_slice);
        let arguments = celery_body::arguments(received, names)?;
        let mut decoded = Decoded::new(task).with_encoded_data(Codec::Json, arguments);
        if let Some(eta) = time(received, "eta")? {
            decoded = decoded.not_before(eta);
        }
        if let Some(expires) = time(received, "expires")? {
            decoded = decoded.expires(expires);
        }
        Ok(decoded)
    }
}

impl Decoder for Celery {
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
        let message = received.message();
        let Some(task) = received.header("task") else {
            // Postrider sets the type property, and Celery does not.
            return match message.message_type {
                Some(_) => Ok(None),
                None => Err("the header 'task' of Celery's protocol 2 is missing".into()),
            };
        };
        let decoded = self.complete(task, received);
        let decoded = decoded.unwrap_or_else(|error| Decoded::new(task).with_error(error));
        Ok(Some(match received.header("id").or(message.correlation_id.as_deref()) {
            Some(id) => decoded.with_id(id),
            None => decoded,
        }))
    }
}

fn time(received: &Received<'_>, header: &str) -> Result<Option<DateTime<Utc>>, DecodeError> {
    let value = received.message().headers.get(header);
    let Some(value) = value.filter(|value| !value.is_null()) else { return Ok(None) };
    let invalid = || format!("the header '{header}' is not a time in ISO 8601: {value:?}");
    Ok(Some(received.header(header).and_then(parse_time).ok_or_else(invalid)?))
}

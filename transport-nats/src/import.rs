use std::sync::Arc;

use async_nats::HeaderMap;
use bytes::Bytes;
use postrider_core::{Address, Exchange, Target, Topology};
use serde_json::json;

use crate::{
    names::{Names, short_hash},
    wire::{History, Parcel},
};

/// The header with the subject of an [imported](Import) message.
pub const SUBJECT: &str = "nats-subject";

pub(crate) const EVENT_EXCHANGE: &str = "event_bus";

/// The catalog keeps an import as an unused exchange. Its name is this, and the fields as JSON.
const MARK: &str = "postrider.nats.import";

/// Copies the messages of another program's stream to subscriptions or to a worker.
///
/// Declare its [`topology`](Self::topology) to start it. It then lasts like a binding, until you remove that topology. It has
/// a durable consumer of its own, so the stream's other consumers notice nothing. Messages arrive in order, at least once.
/// If you delete that consumer, the import starts again at its beginning, and repeats those messages.
///
/// A stream with the retention `workqueue` can be imported only as tasks, because it gives each message to one consumer. The
/// import begins with the first message, and removes each message from the stream.
///
/// # Example
///
/// ```no_run
/// # async fn example(transport: &dyn postrider_core::Transport) -> postrider_core::Result<()> {
/// use postrider_transport_nats::Import;
///
/// transport.declare(&Import::events("orders.>").topology()).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Import {
    pub(crate) subjects: String,
    target: String,
    pub(crate) task_type: Option<String>,
    pub(crate) has_history: bool,
}

impl Import {
    /// Publishes each message of `subjects`, which may have wildcards, as an event. Its subject is the event type.
    #[must_use]
    pub fn events(subjects: impl Into<String>) -> Self {
        Self {
            subjects: subjects.into(),
            target: EVENT_EXCHANGE.to_owned(),
            task_type: None,
            has_history: false,
        }
    }

    /// Submits each message of `subjects`, which may have wildcards, as a task of this type.
    #[must_use]
    pub fn tasks(subjects: impl Into<String>, task_type: impl Into<String>) -> Self {
        let target: String = task_type.into();
        Self { task_type: Some(target.clone()), target, ..Self::events(subjects) }
    }

    /// Sets the exchange of the events, or the queue of the tasks. Default: `event_bus`, or the task type.
    #[must_use]
    pub fn with_target(self, name: impl Into<String>) -> Self {
        Self { target: name.into(), ..self }
    }

    /// Begins with the stream's first message. By default, it begins with those that follow its first declaration.
    ///
    /// This has no effect on an import that exists already.
    #[must_use]
    pub fn with_history(self) -> Self {
        Self { has_history: true, ..self }
    }

    /// Returns what `Transport::declare` and `Transport::remove` take. It has no effect on other brokers.
    ///
    /// Declaring fails with `NotFound` if no stream has the subjects, and with `Invalid` if several have some of them.
    #[must_use]
    pub fn topology(&self) -> Topology {
        let fields = json!([self.subjects, self.target, self.task_type, self.has_history]);
        Topology::new().exchange(Exchange::topic(format!("{MARK}{fields}")))
    }

    pub(crate) fn of_exchange(name: &str) -> Option<Self> {
        let (subjects, target, task_type, has_history) =
            serde_json::from_str(name.strip_prefix(MARK)?).ok()?;
        Some(Self { subjects, target, task_type, has_history })
    }

    pub(crate) fn target(&self) -> Target {
        let name = self.target.clone().into();
        if self.task_type.is_some() { Target::Queue(name) } else { Target::Exchange(name) }
    }

    pub(crate) fn consumer(&self, names: &Names) -> String {
        names.stream(&short_hash(&json!([self.subjects, self.target, self.task_type]).to_string()))
    }

    /// `id` is for a message that has none.
    pub(crate) fn decode(
        &self,
        subject: &str,
        headers: Option<&HeaderMap>,
        body: Bytes,
        id: String,
    ) -> Parcel {
        let address = match self.target() {
            Target::Queue(name) => Address::queue(name),
            Target::Exchange(name) => Address::exchange(name, subject.to_owned()),
        };
        let mut parcel = Parcel::decode(address.clone(), headers, body);
        let envelope = Arc::make_mut(&mut parcel.envelope);
        (envelope.address, parcel.history) = (address, History::default());
        let message = &mut envelope.message;
        message.message_type = Some(self.task_type.as_deref().unwrap_or(subject).to_owned().into());
        // A worker would send its reports there.
        message.reply_to = None;
        message.message_id.get_or_insert(id.into());
        message.headers.set(SUBJECT, subject.to_owned());
        parcel
    }
}

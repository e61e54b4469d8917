//! The consumers of JetStream.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_nats::Subject;
use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde_json::{Value, json};

use super::{
    config::SECOND,
    info::{StreamInfo, WORKERS, find},
};
use crate::link::{Link, Stored, code};

/// A message returns to its queue if its consumer is silent for this time.
pub(crate) const ACK_WAIT: Duration = Duration::from_secs(8);

/// The transport's consumer of a stream, which all clients share.
#[derive(Debug, Clone)]
pub(crate) struct Outlet {
    pub(crate) stream: String,
    /// The ID of the stream. It is usually part of the consumer's name, so that no late acknowledgement reaches a new stream.
    pub(crate) id: String,
    pub(crate) filter: String,
    kind: Kind,
    /// When the consumer that it has found first was created.
    created: Arc<OnceLock<Option<DateTime<Utc>>>>,
}

#[derive(Debug, Clone)]
enum Kind {
    /// [`Outlet::ensure`] finds out which name the consumer has.
    Queue {
        is_stable: Arc<AtomicBool>,
    },
    Shared,
    /// Of another program's stream, from a time on or from its first message.
    Foreign {
        start: Option<DateTime<Utc>>,
    },
}

fn created(state: &Value) -> Option<DateTime<Utc>> {
    state["created"].as_str()?.parse().ok()
}

impl Outlet {
    pub(crate) fn of_queue(link: &Link, stream: &str, id: &str) -> Self {
        let kind = Kind::Queue { is_stable: Arc::new(link.url.has_stable_names.into()) };
        Self {
            stream: stream.to_owned(),
            id: id.to_owned(),
            filter: String::new(),
            kind,
            created: Arc::default(),
        }
    }

    pub(crate) fn shared(stream: String, id: String, filter: String) -> Self {
        Self { stream, id, filter, kind: Kind::Shared, created: Arc::default() }
    }

    /// `id` is the name of the consumer.
    pub(crate) fn foreign(
        stream: String,
        id: String,
        filter: String,
        start: Option<DateTime<Utc>>,
    ) -> Self {
        Self { stream, id, filter, kind: Kind::Foreign { start }, created: Arc::default() }
    }

    pub(crate) const fn is_foreign(&self) -> bool {
        matches!(self.kind, Kind::Foreign { .. })
    }

    pub(crate) fn is_stable(&self) -> bool {
        matches!(&self.kind, Kind::Queue { is_stable } if is_stable.load(Relaxed))
    }

    fn name(&self, is_stable: bool) -> String {
        match self.kind {
            Kind::Foreign { .. } => self.id.clone(),
            Kind::Queue { .. } if is_stable => WORKERS.to_owned(),
            _ => format!("{WORKERS}-{}", self.id),
        }
    }

    pub(crate) fn path(&self, verb: &str) -> String {
        format!("CONSUMER.{verb}.{}.{}", self.stream, self.name(self.is_stable()))
    }

    /// Returns the subject that settles a message, given the number of any later delivery.
    pub(crate) fn reply(&self, sequence: u64, delivery: u64) -> Subject {
        format!(
            "$JS.ACK.{}.{}.1.{sequence}.{delivery}.0.0",
            self.stream,
            self.name(self.is_stable())
        )
        .into()
    }

    /// Reads its first message from the sequence number `from` on.
    pub(crate) async fn next(&self, link: &Link, from: u64) -> Result<Option<Stored>> {
        let filter = if self.filter.is_empty() { ">" } else { &self.filter };
        match self.kind {
            Kind::Foreign { start: Some(start) } if from <= 1 => {
                link.get(&self.stream, json!({ "start_time": start, "next_by_subj": filter })).await
            }
            _ => link.next_matching(&self.stream, from, filter).await,
        }
    }

    /// Returns the state of the consumer, which it creates if needed. `None` if the stream is gone.
    pub(crate) async fn ensure(&self, link: &Link) -> Result<Option<Value>> {
        let (first, mut wants_stable) = (self.is_stable(), link.url.has_stable_names);
        let names = if matches!(self.kind, Kind::Queue { .. }) { 2 } else { 1 };
        for is_stable in [first, !first].into_iter().take(names) {
            let answer = link
                .api(format!("CONSUMER.INFO.{}.{}", self.stream, self.name(is_stable)), Value::Null)
                .await?;
            if answer.code() == code::NO_CONSUMER {
                continue;
            }
            let Some(state) = answer.unless(code::NO_STREAM)? else { return Ok(None) };
            if !is_stable || state["config"]["metadata"]["postrider.id"] == self.id {
                self.created.get_or_init(|| created(&state));
                self.set_stable(is_stable);
                return Ok(Some(state));
            }
            // It belongs to a new stream, or an operator has created it. In that case it needs the settings.
            wants_stable = true;
        }
        if !self.is_foreign()
            && find(link, &self.stream).await?.is_none_or(|it| !self.belongs_to(&it))
        {
            return Ok(None);
        }
        self.set_stable(wants_stable);
        let request = json!({ "stream_name": self.stream, "config": self.config() });
        let answer = link.api(self.path("CREATE"), request).await?;
        answer.unless(code::NO_STREAM).map_err(|error| error.with_context("stream", &*self.stream))
    }

    /// A stream without metadata loses its ID with its consumer. It is the same one if it is older than that.
    fn belongs_to(&self, stream: &StreamInfo) -> bool {
        stream.id() == self.id
            || (!stream.is_own() && self.created.get().is_some_and(|it| created(&stream.0) < *it))
    }

    fn set_stable(&self, value: bool) {
        if let Kind::Queue { is_stable } = &self.kind {
            is_stable.store(value, Relaxed);
        }
    }

    /// It has no `max_deliver`, which would also count releases, and leave messages in the stream unreported.
    fn config(&self) -> Value {
        let mut config = json!({
            "durable_name": self.name(self.is_stable()),
            "ack_policy": "explicit",
            "ack_wait": ACK_WAIT.as_secs() * SECOND,
            "max_ack_pending": -1,
            "max_waiting": 100_000,
            "filter_subject": self.filter,
        });
        if self.is_stable() {
            config["metadata"] = json!({ "postrider.id": self.id });
        } else if let Kind::Foreign { start: Some(start) } = self.kind {
            (config["deliver_policy"], config["opt_start_time"]) =
                (json!("by_start_time"), json!(start));
        }
        config
    }
}

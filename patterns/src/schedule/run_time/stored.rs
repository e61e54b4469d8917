//! What the store keeps in place of a program's definition.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use base64::{Engine, prelude::BASE64_STANDARD};
use postrider_core::{Envelope, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    dead_letters::DeadMessage,
    schedule::{
        Missed, Overlap, Tick,
        action::{Action, Clients, NOT_STORED, check_options},
        record::Record,
    },
    store::{
        Changes, Item, ItemQuery, Pages, Store, Tenant, decode_envelope, encode_envelope,
        kinds::RUN_TIME_SCHEDULE,
    },
    version,
    work_queue::{Form, SubmitOptions},
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::schedule) struct Stored {
    pub(in crate::schedule) interval: Option<Duration>,
    pub(in crate::schedule) cron: Option<String>,
    pub(in crate::schedule) time_zone: Option<String>,
    #[serde(with = "StoredMissed")]
    pub(in crate::schedule) missed: Missed,
    #[serde(with = "StoredOverlap")]
    pub(in crate::schedule) overlap: Overlap,
    pub(in crate::schedule) task: StoredTask,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Missed", rename_all = "snake_case")]
enum StoredMissed {
    RunLatest,
    Skip,
    RunUpTo(usize),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Overlap", rename_all = "snake_case")]
enum StoredOverlap {
    Allow,
    Skip,
    Wait,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::schedule) struct StoredTask {
    #[serde(rename = "type")]
    pub(in crate::schedule) task_type: String,
    /// Without a prefix.
    pub(in crate::schedule) queue: String,
    pub(in crate::schedule) is_stored: bool,
    /// In Base64.
    envelope: String,
}

impl StoredTask {
    /// `queue` has no prefix.
    pub(in crate::schedule) fn new(
        queue: &str,
        template: &Envelope,
        options: &SubmitOptions,
    ) -> Result<Self> {
        check_options(options)?;
        Ok(Self {
            task_type: template.message.message_type.as_deref().unwrap_or_default().to_owned(),
            queue: queue.to_owned(),
            is_stored: options.retention.is_some(),
            envelope: BASE64_STANDARD.encode(encode_envelope(template)?),
        })
    }

    /// Returns the task with another payload and the same options, and the fields that it has lost.
    pub(in crate::schedule) fn with_payload(&self, json: &str) -> Result<(Self, Vec<String>)> {
        let mut template = self.template()?;
        let old = DeadMessage::new(Arc::new(template.clone()));
        let new = old.with_json_body(json)?;
        if new.readable_body() == old.readable_body() {
            return Ok((self.clone(), Vec::new()));
        }
        template.message = new.message().clone();
        let envelope = BASE64_STANDARD.encode(encode_envelope(&template)?);
        Ok((Self { envelope, ..self.clone() }, old.dropped_fields(&new)))
    }

    fn template(&self) -> Result<Envelope> {
        let data = BASE64_STANDARD.decode(&self.envelope).map_err(|error| {
            Error::new(ErrorKind::Invalid, "decode", "the task of the schedule is damaged")
                .with_source(error)
        })?;
        decode_envelope(&data)
    }
}

/// Returns the task in the item of a schedule that was set at run time.
pub(crate) fn scheduled_envelope(item: &Item) -> Result<Option<Envelope>> {
    Record::decode(Some(item))?.stored.map(|it| it.task.template()).transpose()
}

/// Visits the schedules of a tenant that were set at run time, each with the queue of its task, without a prefix.
pub(crate) async fn visit_schedules(
    store: &dyn Store,
    tenant: &Tenant,
    pages: &mut Pages,
    mut visit: impl FnMut(&str, Form<'_>) + Send,
) -> Result<()> {
    let query = ItemQuery::new(RUN_TIME_SCHEDULE, 0).with_prefix(tenant.item_key(""));
    let mut schedule = |item: &Item| {
        // The scheduler reports a damaged one.
        let Ok(Record { stored: Some(Stored { task, .. }), .. }) = Record::decode(Some(item))
        else {
            return;
        };
        let version =
            task.template().ok().and_then(|it| version::header::of_own_task(&it.message.headers));
        let name = Tenant::split_item_key(&item.key).1;
        visit(&task.queue, Form { name, task_type: &task.task_type, version });
    };
    while let Some(page) = pages.next(store, &query).await? {
        page.iter().for_each(&mut schedule);
    }
    Ok(())
}

#[async_trait]
impl Action for StoredTask {
    fn describe(&self) -> String {
        format!("task {}", self.task_type)
    }

    fn overlap_refusal(&self) -> Option<&'static str> {
        (!self.is_stored).then_some(NOT_STORED)
    }

    async fn start(&self, _: &Clients) -> Result<()> {
        Ok(())
    }

    async fn prepare(&self, clients: &Clients) {
        clients.prepare_queue(&self.queue, self.is_stored).await;
    }

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes> {
        let (template, queue) = (self.template()?, clients.queue().await?);
        queue.outbox_of_template(&self.queue, &template, tick.id.to_string(), tick.time)
    }

    async fn is_unfinished(&self, clients: &Clients, id: Uuid) -> Result<bool> {
        clients.is_task_unfinished(id).await
    }
}

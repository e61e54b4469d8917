//! Changes that are stored, so that any process can commit them later.

use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, Utc};
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{
    Changes, Expected, IndexKeys, ItemChange, Lane, NewMessage, Tenant, decode_envelope,
    encode_envelope,
};

/// All bytes are in Base64.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Deferred {
    items: Vec<DeferredItem>,
    /// The key, the envelope and the tenant.
    messages: Vec<(String, String, Tenant)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct DeferredItem {
    kind: String,
    key: String,
    is_new: bool,
    data: Option<String>,
    due: Option<DateTime<Utc>>,
    lane: Option<Lane>,
    index_keys: Vec<Option<String>>,
}

impl Deferred {
    /// Fails with [`ErrorKind::Invalid`] for changes that depend on what is stored now, because they could conflict for ever.
    pub(crate) fn new(changes: &Changes) -> Result<Self> {
        let mut rest = changes.prepared()?.into_owned();
        let items = rest.items.extract_if(.., |it| {
            !matches!(it.expected, Expected::Version(_)) && it.owner.is_none()
        });
        let items = items.map(|item| DeferredItem {
            is_new: item.expected == Expected::Absent,
            data: item.data.map(|data| BASE64_STANDARD.encode(data)),
            index_keys: item.index_keys.all().map(|key| Some(BASE64_STANDARD.encode(key?))).into(),
            kind: item.kind,
            key: item.key,
            due: item.due,
            lane: item.lane,
        });
        let items = items.collect();
        let messages =
            rest.messages.drain(..).map(|NewMessage { key, envelope, tenant, .. }| {
                Ok((key, BASE64_STANDARD.encode(encode_envelope(&envelope)?), tenant))
            });
        let messages = messages.collect::<Result<_>>()?;
        if !rest.is_empty() {
            let why =
                "these changes cannot be committed later; pass only tasks and published events";
            return Err(Error::new(ErrorKind::Invalid, "signal", why));
        }
        Ok(Self { items, messages })
    }

    pub(crate) fn changes(&self) -> Result<Changes> {
        let bytes = |text: &String| {
            let damaged = |error| {
                Error::new(ErrorKind::Invalid, "read", "stored changes are damaged")
                    .with_source(error)
            };
            BASE64_STANDARD.decode(text).map_err(damaged)
        };
        let mut changes = Changes::new();
        for item in &self.items {
            let mut index_keys = IndexKeys::default();
            for (index, key) in item.index_keys.iter().enumerate() {
                if let Some(key) = key {
                    index_keys = index_keys.with(index, bytes(key)?);
                }
            }
            changes.items.push(ItemChange {
                expected: if item.is_new { Expected::Absent } else { Expected::Any },
                data: item.data.as_ref().map(bytes).transpose()?.map(Into::into),
                due: item.due,
                lane: item.lane.clone(),
                index_keys,
                ..ItemChange::delete(&*item.kind, &*item.key)
            });
        }
        for (key, envelope, tenant) in &self.messages {
            let envelope = decode_envelope(&bytes(envelope)?)?;
            changes.messages.push(NewMessage::new(key.clone(), envelope, tenant.clone()));
        }
        Ok(changes)
    }
}

//! The layout of sagas in a store.

use bytes::Bytes;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use uuid::Uuid;

use super::journal::{JournalEntry, Outcome};
use crate::{
    codec::redaction::without_value,
    error::{HandlerError, codes},
    store::{Changes, MAX_KEY_BYTES, Store},
};

pub(crate) use crate::store::kinds::{FINISHED_SAGA as FINISHED, SAGA as UNFINISHED};

/// The number of items or entries that are read at once.
pub(crate) const PAGE: usize = 1_000;

/// `serde_json` decodes 127 levels, and reports of sagas add some.
const MAX_DEPTH: usize = 100;

/// The arrays and objects around a result in the journal, and in the state of a saga that has yet to receive it.
pub(crate) const LEVELS_IN_JOURNAL: usize = 4;
pub(crate) const LEVELS_IN_STATE: usize = 6;

/// `serde_json` does not read a map that begins with such a key as a map.
const RESERVED_KEY: &str = "{\"$serde_json::private::";

const JOURNAL_PREFIX: &str = "saga/";

const MAX_ID_BYTES: usize = MAX_KEY_BYTES - JOURNAL_PREFIX.len();

/// The journal of a run that was stored without its function, or has followed another run. The [first](journal_name) journal
/// then only keeps the input of the start, and keeps other programs from using the ID.
pub(super) fn run_journal_name(run_id: Uuid) -> String {
    format!("postrider.saga_run/{run_id}")
}

pub(crate) fn journal_name(saga_id: &str) -> String {
    format!("{JOURNAL_PREFIX}{saga_id}")
}

/// Returns why no saga can have the ID.
pub(crate) fn check_id(saga_id: &str) -> Result<(), String> {
    match saga_id.len() {
        0 => Err("the ID of the saga is empty".to_owned()),
        bytes if bytes > MAX_ID_BYTES => {
            Err(format!("the ID of the saga has {bytes} bytes; the maximum is {MAX_ID_BYTES}"))
        }
        _ if saga_id.contains('\0') => Err("the ID of the saga contains NUL".to_owned()),
        _ => Ok(()),
    }
}

/// Encodes journal entries and states of sagas.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("sagas contain only values that JSON can represent").into()
}

/// Commits changes of sagas.
///
/// # Errors
///
/// Those of [`check`] and of the store.
pub(crate) async fn commit(store: &dyn Store, changes: Changes) -> Result<()> {
    check(&changes)?;
    store.commit(changes).await
}

/// # Errors
///
/// [`ErrorKind::Invalid`] if changes of sagas contain values that could not be decoded.
pub(crate) fn check(changes: &Changes) -> Result<()> {
    let items = changes.items.iter().filter_map(|item| item.data.as_ref());
    let mut all = changes.appends.iter().map(|entry| &entry.data).chain(items);
    let flaw = all.find_map(|json| flaw(json, 0));
    flaw.map_or(Ok(()), |reason| Err(Error::new(ErrorKind::Invalid, "commit", reason)))
}

/// Replaces a result that [`check`] would refuse by an error, which its step can receive. `levels` surround it in the store.
pub(crate) fn storable(result: Value, levels: usize) -> Outcome {
    if !(result.is_array() || result.is_object()) {
        return Ok(result);
    }
    flaw(&encode(&result), levels).map_or(Ok(result), |reason| {
        let why = format!("the saga cannot store the result: {reason}");
        Err(HandlerError::invalid(why).with_code(codes::UNDECODABLE))
    })
}

fn flaw(json: &[u8], levels: usize) -> Option<String> {
    if depth(json) + levels > MAX_DEPTH {
        return Some(format!("a value is nested too deeply; the maximum is about {MAX_DEPTH}"));
    }
    let is_reserved = str::from_utf8(json).is_ok_and(|json| json.contains(RESERVED_KEY));
    let reason = "a value has a key that begins with '$serde_json::private::', which is reserved";
    is_reserved.then(|| reason.to_owned())
}

/// Returns the number of nested arrays and objects in JSON.
fn depth(json: &[u8]) -> usize {
    let (mut depth, mut max, mut is_text, mut is_escaped) = (0_usize, 0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_text = !is_text,
            b'[' | b'{' if !is_text => depth += 1,
            b']' | b'}' if !is_text => depth = depth.saturating_sub(1),
            _ => {}
        }
        max = max.max(depth);
    }
    max
}

/// # Errors
///
/// [`ErrorKind::Unsupported`]
pub(crate) fn decode<T: DeserializeOwned>(saga_id: &str, data: &[u8]) -> Result<T> {
    serde_json::from_slice(data).map_err(|error| {
        let error: serde_json::Error = serde::de::Error::custom(without_value(&error.to_string()));
        let reason = "cannot decode the saga. Was it stored by a newer release?";
        Error::new(ErrorKind::Unsupported, "read", reason)
            .with_context("saga", saga_id)
            .with_source(error)
    })
}

/// Returns the journal of a saga. It is empty if there is no such saga.
pub(crate) async fn read_journal(
    store: &dyn Store,
    saga_id: &str,
    name: &str,
) -> Result<Vec<JournalEntry>> {
    let mut journal = Vec::new();
    loop {
        let page = store.journal(name, journal.len() as u64 + 1, PAGE).await?;
        for entry in &page {
            journal.push(decode(saga_id, entry)?);
        }
        if page.len() < PAGE {
            return Ok(journal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_ignores_brackets_in_texts() {
        assert_eq!(depth(br#"{"a[": [["\"[", 1], 2, {}]}"#), 3);
        assert_eq!(depth(b"7"), 0);
    }
}

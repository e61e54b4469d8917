//! Runs the [imports](Import) and [exports](Export) of the catalog. Each client stands by, and one at a time moves the messages.

mod exporting;
mod importing;

use std::{collections::HashMap, sync::Arc};

use postrider_core::{Error, ErrorKind, Result, Topology};
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    export::Export, import::Import, link::Link, relay, removal, reports::RETRY_PAUSE,
    session::Session, topology,
};

fn invalid(why: String) -> Error {
    Error::new(ErrorKind::Invalid, "declare", why)
}

fn check_subjects(subjects: &str) -> Result<()> {
    let is_word = |word: &str| {
        word == "*"
            || !(word.is_empty()
                || word.contains(|it: char| it.is_whitespace() || "*>".contains(it)))
    };
    if subjects == ">" || subjects.strip_suffix(".>").unwrap_or(subjects).split('.').all(is_word) {
        return Ok(());
    }
    Err(invalid(format!(
        "{subjects:?} is no subject; write it like orders.created, orders.* or orders.>"
    )))
}

/// Returns the streams that store some of `subjects`.
async fn streams_of(link: &Link, subjects: &str) -> Result<Vec<String>> {
    let mut page =
        link.api("STREAM.NAMES".to_owned(), json!({ "subject": subjects })).await?.value()?;
    Ok(serde_json::from_value(page["streams"].take()).unwrap_or_default())
}

/// Declares a topology, with what its imports and exports need.
pub(crate) async fn declare(session: &Arc<Session>, wanted: &Topology) -> Result<()> {
    for exchange in &wanted.exchanges {
        if let Some(import) = Import::of_exchange(&exchange.name) {
            importing::prepare(session, &exchange.name, &import).await?;
        } else if let Some(export) = Export::of_exchange(&exchange.name) {
            exporting::prepare(session, &export).await?;
        }
    }
    topology::declare(session, wanted).await
}

/// Removes a topology, with what its imports and exports have.
pub(crate) async fn remove(session: &Session, mut unwanted: Topology) -> Result<()> {
    unwanted.queues.extend(
        unwanted.exchanges.iter().filter_map(|it| Some(Export::of_exchange(&it.name)?.queue())),
    );
    removal::remove(session, &unwanted).await?;
    for exchange in &unwanted.exchanges {
        if let Some(import) = Import::of_exchange(&exchange.name) {
            importing::clear(session, &import).await?;
        }
    }
    Ok(())
}

pub(crate) async fn watch(session: Arc<Session>) -> Result<()> {
    let (mut changes, mut running) =
        (session.catalog.changes.subscribe(), HashMap::<String, DropGuard>::new());
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let view = session.catalog.view();
        running.retain(|name, _| view.exchanges.contains_key(name));
        for name in view
            .exchanges
            .keys()
            .filter(|it| Import::of_exchange(it).is_some() || Export::of_exchange(it).is_some())
        {
            running.entry(name.clone()).or_insert_with(|| {
                let removed = CancellationToken::new();
                session.spawn(|it| keep_running(it, name.clone(), removed.clone()));
                removed.drop_guard()
            });
        }
    }
    Ok(())
}

async fn keep_running(
    session: Arc<Session>,
    name: String,
    removed: CancellationToken,
) -> Result<()> {
    while !removed.is_cancelled() {
        let buffer = relay::new_buffer();
        let moving = async {
            if let Some(import) = Import::of_exchange(&name) {
                let failed = importing::run(&session, &name, &import, &buffer).await.err()?;
                return Some(format!("{} is not imported: {}", import.subjects, failed.message()));
            }
            let export = Export::of_exchange(&name)?;
            let failed = exporting::run(&session, &export, &buffer).await.err()?;
            Some(format!("{} is not exported: {}", export.types, failed.message()))
        };
        // The work must settle its messages, so it is not dropped.
        let stopping = async {
            removed.cancelled().await;
            buffer.stop(None);
            std::future::pending().await
        };
        let failure = tokio::select! {
            failure = moving => failure,
            never = stopping => never,
        };
        buffer.stop(None);
        let Some(cause) = failure else { break };
        session.reports.suspect_obstacle(cause, RETRY_PAUSE);
        sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

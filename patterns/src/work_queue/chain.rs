//! Unique tasks that follow each other under one key, such as the pages of an import.
//!
//! A task that submits its own key asks for further work. So the tasks of a chain are no duplicates of each other, unless they
//! have the same depth. For all other tasks, the chain has the key as a single task would.

use std::{fmt, sync::Arc};

use futures_util::future::BoxFuture;
use postrider_core::{Envelope, HeaderValue, Message};
use serde::{Deserialize, Serialize};

use super::unique::key_of;
use crate::{consumer::Context, message::headers};

tokio::task_local! {
    /// For handlers that submit without their context.
    static RUNNING: Arc<Envelope>;
}

/// The place of a task in its chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    /// The ID of the first task.
    first: String,
    depth: u64,
}

impl Link {
    pub(super) fn first(id: &str) -> Self {
        Self { first: id.to_owned(), depth: 0 }
    }

    pub(super) fn of(task: &Message) -> Self {
        Self::of_successor(task)
            .unwrap_or_else(|| Self::first(task.message_id.as_deref().unwrap_or_default()))
    }

    /// Returns `None` for the first task of a chain.
    pub(super) fn of_successor(task: &Message) -> Option<Self> {
        Self::parse(task.headers.get(headers::UNIQUE_CHAIN)?)
    }

    pub(super) fn parse(header: &HeaderValue) -> Option<Self> {
        let (depth, first) = header.as_text()?.split_once(':')?;
        Some(Self { first: first.to_owned(), depth: depth.parse().ok()? })
    }

    pub(super) const fn is_successor(&self) -> bool {
        self.depth > 0
    }

    /// Whether one of the two tasks follows the other.
    pub(super) fn is_relative(&self, other: &Self) -> bool {
        self.first == other.first && self.depth != other.depth
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.depth, self.first)
    }
}

/// Makes `task` the successor of the running task, if that has its key.
pub(super) fn continue_with(task: &mut Message, cause: Option<&Context>) {
    let link = |running: &Message| (key_of(running) == key_of(task)).then(|| Link::of(running));
    let before = cause
        .and_then(|context| link(context.message()))
        .or_else(|| RUNNING.try_with(|running| link(&running.message)).ok().flatten());
    if let Some(Link { first, depth }) = before {
        let link = Link { first, depth: depth.saturating_add(1) };
        task.headers.set(headers::UNIQUE_CHAIN, link.to_string());
    }
}

/// Lets the submissions of a handler find its task, if that is unique.
pub(super) fn within<T: 'static>(
    task: &Arc<Envelope>,
    handling: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    match key_of(&task.message) {
        Some(_) => Box::pin(RUNNING.scope(Arc::clone(task), handling)),
        None => handling,
    }
}

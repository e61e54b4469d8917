//! Dead letters: the queues, their groups, single ones, and their repairs.

mod activity;
mod edit;
mod index;
mod letter;
mod list;
mod reader;
mod repair;
mod target;

use std::sync::Arc;

use axum::{
    Extension, Router,
    routing::{get, post},
};

use self::reader::Readers;
use crate::app::App;

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/dead-letters", get(list::show))
        .route("/dead-letters/show", get(letter::show))
        .route("/dead-letters/redrive", post(repair::redrive))
        .route("/dead-letters/edit", post(edit::edit))
        .route("/dead-letters/stop", post(repair::stop))
        .route("/dead-letters/discard", post(repair::discard))
        .layer(Extension(Arc::new(Readers::default())))
}

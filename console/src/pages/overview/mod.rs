//! The overview, the map and the pages of services, which all show the latest survey.

mod chart;
mod graph;
mod home;
mod map;
mod parts;
mod problems;
mod running;
mod service;

use axum::{
    Router,
    routing::{get, post},
};

use crate::app::App;

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/", get(home::show))
        .route("/map", get(map::show))
        .route("/running", get(running::show))
        .route("/services", get(service::show))
        .route("/services/pause", post(service::pause))
        .route("/services/resume", post(service::resume))
        .route("/services/forget", post(service::forget))
}

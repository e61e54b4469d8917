//! The pages. Each module has its routes, and returns only the content of a page.

mod changes;
mod dead_letters;
mod events;
mod outbox;
mod overview;
mod parked;
mod projections;
mod rows;
mod sagas;
mod schedules;
mod stored;
mod tasks;

use axum::Router;

use crate::app::App;

pub(crate) fn routes() -> Router<App> {
    Router::new()
        .merge(changes::routes())
        .merge(dead_letters::routes())
        .merge(events::routes())
        .merge(outbox::routes())
        .merge(overview::routes())
        .merge(parked::routes())
        .merge(projections::routes())
        .merge(rows::routes())
        .merge(sagas::routes())
        .merge(schedules::routes())
        .merge(tasks::routes())
}

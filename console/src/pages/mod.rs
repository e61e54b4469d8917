//! The pages. Each module has its routes, and returns only the content of a page.

mod changes;

use axum::Router;

use crate::app::App;

pub(crate) fn routes() -> Router<App> {
    Router::new().merge(changes::routes())
}

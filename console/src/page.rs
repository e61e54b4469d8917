//! What handlers return. The frame takes it from the extensions of the response, and adds the layout.

use std::{fmt, time::Duration};

use askama::Template;
use axum::{
    Extension,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use postrider_core::{Error, ErrorKind};
use postrider_patterns::operations::explain;

/// The content of a page.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) html: String,
    pub(crate) refresh: Option<Duration>,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, content: &impl Template) -> Result<Self, Failure> {
        let html = content.render().map_err(Failure::internal)?;
        Ok(Self { title: title.into(), html, refresh: None })
    }

    /// Lets the browser refresh the page every 2 seconds.
    pub(crate) fn live(self) -> Self {
        self.live_every(Duration::from_secs(2))
    }

    pub(crate) fn live_every(self, interval: Duration) -> Self {
        Self { refresh: Some(interval), ..self }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

/// Why a request has no result.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) text: String,
    /// Replaces the error page.
    pub(crate) page: Option<Box<Page>>,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, title: &str, text: impl fmt::Display) -> Self {
        Self { status, title: title.to_owned(), text: text.to_string(), page: None }
    }

    pub(crate) fn not_found(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, "Not found", text)
    }

    pub(crate) fn invalid(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Invalid request", text)
    }

    pub(crate) fn too_late(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::CONFLICT, "Too late", text)
    }

    pub(crate) fn unavailable(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "Unavailable", text)
    }

    pub(crate) fn forbidden(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Refused", text)
    }

    pub(crate) fn internal(text: impl fmt::Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal error", text)
    }

    /// The console was started without the broker or the store.
    pub(crate) fn unconfigured(title: String, text: String) -> Self {
        Self { status: StatusCode::NOT_IMPLEMENTED, title, text, page: None }
    }

    pub(crate) fn is_unconfigured(&self) -> bool {
        self.status == StatusCode::NOT_IMPLEMENTED
    }

    pub(crate) fn unconfirmed(question: Page) -> Self {
        Self::new(StatusCode::OK, "Confirm", "").with_page(question)
    }

    /// Shows the text above this page, such as a form with a wrong value.
    pub(crate) fn with_page(self, page: Page) -> Self {
        Self { page: Some(Box::new(page)), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = explain(&error);
        match error.kind() {
            ErrorKind::NotFound => Self::not_found(text),
            ErrorKind::Invalid | ErrorKind::Unsupported => Self::invalid(text),
            ErrorKind::Conflict => Self::new(StatusCode::CONFLICT, "Conflict", text),
            ErrorKind::Rejected => Self::new(StatusCode::CONFLICT, "Refused", text),
            _ => Self::unavailable(text),
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Extension(self)).into_response()
    }
}

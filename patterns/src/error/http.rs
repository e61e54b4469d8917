//! Errors as HTTP responses.

use super::{ErrorClass, HandlerError, fault::is_between_services};

impl HandlerError {
    /// The status code of an HTTP response that reports this error.
    ///
    /// It is the [status of the class](ErrorClass::http_status), unless that would blame the client for a failure of this or
    /// another service. An overloaded service or broker gives 503. A lost task, or a row or reply that cannot be decoded,
    /// gives 500.
    #[must_use]
    pub fn http_status(&self) -> u16 {
        let (class, status) = (self.class(), self.class().http_status());
        if status >= 500 || !(self.is_internal() || is_between_services(self)) {
            return status;
        }
        if class == ErrorClass::Throttled { 503 } else { 500 }
    }

    /// The message for an HTTP client. From the [status](Self::http_status) 500 on, it is a fixed text, because the details
    /// can name users, servers and queues. Log the error then.
    #[must_use]
    pub fn http_message(&self) -> &str {
        if self.http_status() >= 500 { "see the log of the service" } else { self.message() }
    }
}

#[cfg(feature = "axum08")]
mod axum08 {
    use axum::{
        Json,
        http::{StatusCode, header::RETRY_AFTER},
        response::{IntoResponse, Response},
    };
    use postrider_core::Escaped;
    use serde_json::json;

    use super::HandlerError;

    /// The response has the [status](HandlerError::http_status) of the error, and JSON with its `code` and
    /// [`message`](HandlerError::http_message). From the status 500 on, the error is logged.
    impl IntoResponse for HandlerError {
        fn into_response(self) -> Response {
            let status = StatusCode::from_u16(self.http_status())
                .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            if status.is_server_error() {
                tracing::error!(error = %Escaped(&self), "HTTP request failed");
            }
            let retry_after = self
                .retry_after()
                .map(|time| [(RETRY_AFTER, time.as_millis().div_ceil(1_000).to_string())]);
            let body = json!({"code": self.code(), "message": self.http_message()});
            (status, retry_after, Json(body)).into_response()
        }
    }
}

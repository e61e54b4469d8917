//! Errors as responses of axum.

use axum::{
    Json,
    http::{StatusCode, header::RETRY_AFTER},
    response::{IntoResponse, Response},
};
use postrider_core::Escaped;
use serde_json::json;

use super::HandlerError;

/// The response has the [status of the class](super::ErrorClass::http_status), and JSON with `code` and `message`. From the
/// status 500 on, the message is only logged, because it can name servers and queues.
impl IntoResponse for HandlerError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.class().http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let message = if status.is_server_error() {
            tracing::error!(error = %Escaped(&self), "HTTP request failed");
            "see the log of the service"
        } else {
            self.message()
        };
        let retry_after = self
            .retry_after()
            .map(|time| [(RETRY_AFTER, time.as_millis().div_ceil(1_000).to_string())]);
        (status, retry_after, Json(json!({"code": self.code(), "message": message})))
            .into_response()
    }
}

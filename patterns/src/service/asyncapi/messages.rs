//! The envelopes of the patterns, as `docs/wire.md` describes them.
//!
//! Only the fields that receivers need are required, although Postrider writes all of them.

use serde_json::{Value, json};

use super::channels::BINDING_VERSION;
use crate::message::{Route, RouteKind, headers};

/// Describes the message of a route. Without `payload`, it can have any.
pub(super) fn message(route: &Route, payload: Option<Value>) -> Value {
    let payload = payload.unwrap_or_else(|| json!({}));
    let name = route.message_type.as_str();
    let is_pattern =
        route.kind == RouteKind::Event && name.split('.').any(|it| it == "*" || it == "#");
    let name = Some(name).filter(|name| !name.is_empty() && !is_pattern);
    let marker = name.map_or_else(text, |name| json!({ "type": "string", "const": name }));
    let body = match route.kind {
        RouteKind::Event => object(
            &["event_type", "data"],
            &json!({
                "event_id": text(),
                "event_type": marker,
                "aggregate_id": { "type": ["string", "null"] },
                "data": payload,
                "timestamp": time(),
                "version": { "type": "integer", "minimum": 0, "default": 1 },
                "metadata": object(
                    &[],
                    &json!({ "source": text(), "correlation_id": text(), "causation_id": text() }),
                ),
            }),
        ),
        RouteKind::Task => object(
            &["type", "params"],
            &json!({
                "type": marker,
                "params": payload,
                "timestamp": time(),
                "priority": { "type": "integer", "minimum": 0, "maximum": 255 },
            }),
        ),
        RouteKind::Call => object(
            &["method", "params"],
            &json!({ "method": marker, "params": payload, "timestamp": time() }),
        ),
        RouteKind::Command => object(
            &["command_id", "command_type", "data"],
            &json!({
                "command_id": text(),
                "command_type": marker,
                "aggregate_id": text(),
                "data": payload,
                "timestamp": time(),
                "metadata": {},
            }),
        ),
        RouteKind::Query => object(
            &["query_type", "parameters"],
            &json!({ "query_id": text(), "query_type": marker, "parameters": payload, "timestamp": time() }),
        ),
        RouteKind::Stream => return describe(Some("stream.open"), &stream_offer()),
        RouteKind::Message => payload,
    };
    describe(name, &body)
}

pub(super) fn stored_event(event_type: &str) -> Value {
    let fields = json!({
        "event_id": text(),
        "aggregate_id": text(),
        "version": { "type": "integer", "minimum": 1 },
        "event_type": { "type": "string", "const": event_type },
        "event_data": {},
        "timestamp": time(),
    });
    describe(Some(event_type), &object(&["event_type", "event_data"], &fields))
}

fn describe(message_type: Option<&str>, body: &Value) -> Value {
    let trace = json!({
        headers::TRACEPARENT: text(),
        headers::TRACESTATE: text(),
        headers::BAGGAGE: text(),
    });
    let mut message = json!({ "payload": body, "headers": object(&[], &trace), "correlationId": correlation_id() });
    if let Some(name) = message_type {
        message["name"] = name.into();
        message["bindings"] =
            json!({ "amqp": { "messageType": name, "bindingVersion": BINDING_VERSION } });
    }
    message
}

fn stream_offer() -> Value {
    let mut offer = object(
        &["chunk_size"],
        &json!({
            "chunk_size": { "type": "integer", "minimum": 1 },
            "length": { "type": ["integer", "null"], "minimum": 0 },
            "name": { "type": ["string", "null"] },
            "content_type": { "type": ["string", "null"] },
            "metadata": { "type": ["object", "null"], "additionalProperties": text() },
            "resumable": { "type": ["boolean", "null"] },
        }),
    );
    offer["description"] = "The offer of a large payload. Its chunks use temporary queues.".into();
    offer
}

/// Describes the possible replies to the message of a route. Tasks have them only with a `result`.
pub(super) fn replies(route: &Route, result: Option<Value>) -> Vec<Value> {
    let reply = |suffix: &str, body: Value| {
        let name = format!("{}.{suffix}", route.message_type);
        json!({ "name": name, "payload": body, "correlationId": correlation_id() })
    };
    let has_result = result.is_some();
    let data = result.unwrap_or_else(|| json!({}));
    let (success, failure) = match route.kind {
        RouteKind::Task if has_result => return vec![reply("report", report(&data))],
        RouteKind::Call => (
            object(&["status", "data"], &json!({ "status": { "const": "success" }, "data": data })),
            object(
                &["status"],
                &json!({ "status": { "const": "error" }, "message": text(), "code": text() }),
            ),
        ),
        RouteKind::Command | RouteKind::Query => {
            let null = json!({ "type": "null" });
            let body = |is_success: bool, data: &Value, error: &Value| {
                let mut fields =
                    json!({ "success": { "const": is_success }, "data": data, "error": error });
                match route.kind {
                    RouteKind::Command => fields["timestamp"] = time(),
                    _ => fields["cached"] = json!({ "type": "boolean" }),
                }
                object(&["success", if is_success { "data" } else { "error" }], &fields)
            };
            (body(true, &data, &null), body(false, &null, &text()))
        }
        _ => return Vec::new(),
    };
    let mut failure = reply("error", failure);
    failure["headers"] = object(
        &[],
        &json!({
            headers::ERROR_CLASS: text(),
            headers::ERROR_CODE: text(),
            headers::RETRY_AFTER_MS: { "type": "integer" },
        }),
    );
    vec![reply("reply", success), failure]
}

fn report(result: &Value) -> Value {
    let states = ["running", "progress", "retrying", "done", "failed", "cancelled", "duplicate"];
    object(
        &["state", "attempt"],
        &json!({
            "state": { "type": "string", "enum": states },
            "attempt": { "type": "integer", "minimum": 0 },
            "progress": { "type": "number", "minimum": 0, "maximum": 1 },
            "message": text(),
            "error": object(&[], &json!({ "class": text(), "code": text(), "message": text() })),
            "result": result,
        }),
    )
}

fn object(required: &[&str], properties: &Value) -> Value {
    let mut object = json!({ "type": "object", "properties": properties });
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    object
}

fn correlation_id() -> Value {
    json!({ "location": "$message.header#/correlation_id" })
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn time() -> Value {
    json!({ "type": "string", "format": "date-time" })
}

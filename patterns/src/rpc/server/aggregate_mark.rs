//! Refuses a command if its ID was used for another aggregate. It would otherwise receive the stored reply for that one.

use postrider_core::{HeaderValue, Headers};

use crate::{consumer::Context, error::HandlerError, message::derived_id, rpc::Bus};

/// In a stored reply: a hash of the aggregate's ID. The ID itself may be long, or personal data.
const HEADER: &str = "postrider-aggregate-hash";

/// Marks a reply that is about to be stored.
pub(super) fn write(headers: &mut Headers, context: &Context) {
    if let Some(hash) = hash(context) {
        headers.set(HEADER, hash);
    }
}

/// Removes the mark from a stored reply, and fails if that is the reply for another aggregate.
pub(super) fn check(headers: &mut Headers, context: &Context) -> Result<(), HandlerError> {
    let stored = headers.remove(HEADER);
    let Some(stored) = stored.as_ref().and_then(HeaderValue::as_text) else { return Ok(()) };
    if hash(context).is_none_or(|own| own == stored) {
        return Ok(());
    }
    Err(HandlerError::invalid(
        "the command was not handled, because its ID was used for another entity; give each command its own idempotency key",
    ))
}

fn hash(context: &Context) -> Option<String> {
    context.reply_format().filter(|format| format.bus == Some(Bus::Commands))?;
    let aggregate_id = context.command().ok()?.aggregate_id;
    Some(derived_id([aggregate_id.as_bytes()]).simple().to_string())
}

//! Refuses a request if its idempotency key was used for other work. It would otherwise receive the stored reply for that.

use postrider_core::{HeaderValue, Headers};

use crate::{
    consumer::Context,
    error::{HandlerError, codes},
    idempotency::erasure::{ENTITY, ERASED, STEP, step_mark},
    message::{derived_id, entity_hash, headers},
    rpc::Bus,
    version,
};

/// In a stored reply: a hash of the entity's ID. The ID itself may be long, or personal data.
const TARGET: &str = "postrider-aggregate-hash";

/// Marks a reply that is about to be stored.
pub(super) fn write(stored: &mut Headers, context: &Context) {
    if let Some(id) = aggregate_id(context) {
        stored.set(TARGET, hash(&id));
        if let Some(entity_type) = context.reply_format().and_then(|format| format.entity_type) {
            stored.set(ENTITY, entity_hash(entity_type, &id).simple().to_string());
            if context.message().headers.get(headers::SAGA_ID).is_some()
                && let Ok(command) = context.command()
            {
                stored.set(STEP, step_mark(&command.id));
            }
        }
    }
    if let Some(input) = input(context) {
        stored.set(headers::FINGERPRINT, input.to_owned());
    }
}

/// Removes the marks from a stored reply, and fails if that is the reply for another entity or input.
pub(super) fn check(stored: &mut Headers, context: &Context) -> Result<(), HandlerError> {
    if stored.get(ERASED).is_some() {
        let why = "the command was handled before, and its entity was erased since";
        return Err(HandlerError::rejected(codes::ERASED, why));
    }
    stored.remove(ENTITY);
    stored.remove(STEP);
    let mut differs = |name, own: Option<&str>| {
        let first = stored.remove(name);
        first.as_ref().and_then(HeaderValue::as_text).zip(own).is_some_and(|(a, b)| a != b)
    };
    let has_other_target = differs(TARGET, aggregate_id(context).map(|id| hash(&id)).as_deref());
    let has_other_input = differs(headers::FINGERPRINT, input(context));
    // Another version has other fields for the same input.
    let version = version::header::read(stored).ok().flatten().unwrap_or(1);
    let has_same_version = context.reply_format().is_some_and(|it| it.version == version);
    let other = match (has_other_target, has_other_input && has_same_version) {
        (true, _) => "for another entity",
        (_, true) => "with another input",
        _ => return Ok(()),
    };
    let why = format!(
        "the request was not handled, because its idempotency key was used {other}; give each request its own key, and repeat \
         it unchanged"
    );
    Err(HandlerError::rejected(codes::KEY_REUSED, why))
}

fn aggregate_id(context: &Context) -> Option<String> {
    context.reply_format().filter(|format| format.bus == Some(Bus::Commands))?;
    Some(context.command().ok()?.aggregate_id)
}

fn hash(aggregate_id: &str) -> String {
    derived_id([aggregate_id.as_bytes()]).simple().to_string()
}

fn input(context: &Context) -> Option<&str> {
    const MAX_BYTES: usize = 64;
    context
        .message()
        .headers
        .get(headers::FINGERPRINT)?
        .as_text()
        .filter(|it| it.len() <= MAX_BYTES)
}

//! Keeps a command from the handler of another type of entity, which has the same name.

use postrider_core::{HeaderValue, Message};

use crate::{
    error::{HandlerError, codes},
    message::headers,
};

/// Refuses a message about a command for another type of entity than `own`. It must then get the chance to reach another service.
pub(crate) fn check_entity_type(
    message: &Message,
    command_type: &str,
    own: Option<&str>,
) -> Result<(), HandlerError> {
    let sent_to = message.headers.get(headers::ENTITY_TYPE).and_then(HeaderValue::as_text);
    let Some((sent_to, own)) = sent_to.zip(own).filter(|(sent_to, own)| sent_to != own) else {
        return Ok(());
    };
    tracing::warn!(
        command_type,
        "command for another type of entity refused; rename one of the commands"
    );
    let method = message.message_type.as_deref().unwrap_or(command_type);
    let why = format!(
        "there is no method '{method}' for the entity type '{sent_to}', because this service has '{command_type}' for '{own}'"
    );
    Err(HandlerError::unsupported(why).with_code(codes::UNKNOWN_METHOD))
}

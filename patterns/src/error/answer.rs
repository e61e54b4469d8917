//! Decides which errors are refusals. A saga or a line goes on after a refusal, and waits after any other error.

use super::{ErrorClass, HandlerError, codes};

/// Whether the error is a refusal of the input, which no deploy and no wait would change.
pub(crate) fn is_answer(error: &HandlerError) -> bool {
    use codes::{
        DEAD_LETTERED, INVALID_PARAMS, MALFORMED, MESSAGE_LOST, NO_REPLY, NOT_CONFIGURED,
        STREAM_REQUIRED, TASK_NOT_STORED, UNDECODABLE, UNKNOWN_METHOD, UNKNOWN_TASK,
        UNKNOWN_VERSION,
    };
    // Postrider uses the classes of refusals for these failures between programs.
    let own: &[&str] = match error.class() {
        ErrorClass::Rejected => return ![DEAD_LETTERED, TASK_NOT_STORED].contains(&error.code()),
        ErrorClass::Invalid => &[UNDECODABLE, MALFORMED, INVALID_PARAMS],
        ErrorClass::NotFound => &[MESSAGE_LOST, TASK_NOT_STORED],
        ErrorClass::Unsupported => &[
            UNKNOWN_METHOD,
            UNKNOWN_TASK,
            UNKNOWN_VERSION,
            STREAM_REQUIRED,
            NO_REPLY,
            NOT_CONFIGURED,
        ],
        ErrorClass::Unauthorized => &[],
        _ => return false,
    };
    !error.is_internal() && !own.contains(&error.code())
}

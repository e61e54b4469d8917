//! The effects of a saga that are in progress.

use crate::saga::{
    format::{Effect, Outcome},
    function::StepClosure,
};

/// The end of an effect.
pub(crate) struct Done {
    pub(crate) effect: Effect,
    pub(crate) outcome: Outcome,
    /// Whether a service may have received the request.
    pub(crate) was_sent: bool,
    /// Whether it has failed after a cancellation. It may become necessary again.
    pub(crate) was_cancelled: bool,
    /// That of a failed local step, which a hold needs again.
    pub(crate) closure: Option<StepClosure>,
}

use postrider_core::{Error, ErrorKind};

/// The source of the error for an effect that no repeat of its decision can commit. A handler returns it as a rejection.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct RefusedEffect {
    pub(super) code: &'static str,
    why: String,
}

impl RefusedEffect {
    pub(crate) fn error(code: &'static str, why: String) -> Error {
        let error = Error::new(ErrorKind::Rejected, "save", "an effect of the decision is refused");
        error.with_source(Self { code, why }).with_outage_mark(false)
    }
}

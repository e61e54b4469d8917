use thiserror::Error;

/// The source of the error for a unique value that another entity holds. A handler returns it as a rejection with this code.
#[derive(Debug, Error)]
#[error("this {name} is taken")]
pub(crate) struct Taken {
    pub(crate) name: &'static str,
    pub(crate) code: &'static str,
}

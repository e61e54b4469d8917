//! The user of a mounted console.

/// A user that your application has signed in. Insert it into the extensions of each request for a console that is
/// mounted with `Console::into_router`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Operator {
    /// The name in the log of changes.
    pub name: String,
    /// Whether the user may change anything.
    pub can_change: bool,
}

impl Operator {
    /// Creates a user that may read and change everything.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), can_change: true }
    }

    /// Creates a user that may only read.
    pub fn read_only(name: impl Into<String>) -> Self {
        Self { name: name.into(), can_change: false }
    }
}

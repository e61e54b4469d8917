use std::fmt;

use super::Versions;
use crate::codec::{CodecError, Payload};

type Convert<T> = Box<dyn FnOnce(u32, Payload<'_>) -> Result<T, CodecError>>;

/// The earlier form of a message type `T`, with its conversion. See the [example](super).
///
/// The earlier type can have an earlier form too, so each version needs one conversion. The build fails unless it has a
/// lower version than `T`, and `T` has all its names.
#[must_use = "return it from `earlier`"]
pub struct Earlier<T> {
    /// In ascending order.
    pub(super) versions: Vec<u32>,
    pub(super) convert: Option<Convert<T>>,
}

impl<T> Earlier<T> {
    /// States that a type has no earlier form.
    pub const fn none() -> Self {
        Self { versions: Vec::new(), convert: None }
    }

    pub(crate) fn new<Old: 'static>(old: Versions<Old>, convert: fn(Old) -> T) -> Self
    where
        T: 'static,
    {
        let convert: Convert<T> =
            Box::new(move |version, data| old.read(version, data).map(convert));
        Self { versions: old.known(), convert: Some(convert) }
    }
}

impl<T> fmt::Debug for Earlier<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Earlier").field(&self.versions).finish()
    }
}

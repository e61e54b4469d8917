//! What a batch handler receives and returns.

use std::{ops::Deref, slice, vec};

use crate::{consumer::Context, error::HandlerError};

/// The tasks or events of one call of a batch handler, not always in the order of their queue. It dereferences to a slice of them.
///
/// A handler never receives an empty batch.
#[derive(Debug, Clone)]
pub struct Batch<T> {
    items: Vec<T>,
    contexts: Vec<Context>,
}

impl<T> Batch<T> {
    pub(super) const fn new(items: Vec<T>, contexts: Vec<Context>) -> Self {
        Self { items, contexts }
    }

    /// Creates a batch to call a handler in a test. Each item has a [`Context::for_test`].
    #[must_use]
    pub fn for_test(items: impl IntoIterator<Item = T>) -> Self {
        let (items, contexts) = items.into_iter().map(|item| (item, Context::for_test())).unzip();
        Self { items, contexts }
    }

    /// The context of each item, in the same order.
    #[must_use]
    pub fn contexts(&self) -> &[Context] {
        &self.contexts
    }

    /// Returns the items and their contexts.
    #[must_use]
    pub fn into_parts(self) -> (Vec<T>, Vec<Context>) {
        (self.items, self.contexts)
    }
}

impl<T> Deref for Batch<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

impl<T> IntoIterator for Batch<T> {
    type Item = T;
    type IntoIter = vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a Batch<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.iter()
    }
}

/// What a batch handler returns in `Ok`:
///
/// - `()` if all messages have succeeded
/// - a `Vec<Result<R, HandlerError>>` with the outcome of each message, in the order of the [`Batch`]. Another length is an
///   error of the whole call.
///
/// `R` is the result of a task, or `()`. This trait is sealed.
#[diagnostic::on_unimplemented(
    message = "a batch handler cannot return `{Self}`",
    note = "return `Ok(())`, or `Ok` of a `Vec<Result<_, HandlerError>>` with an outcome for each message"
)]
pub trait Outcomes<R = ()>: sealed::Sealed<R> + Send + 'static {}

impl Outcomes for () {}

impl<R: Send + 'static> Outcomes<R> for Vec<Result<R, HandlerError>> {}

pub(super) mod sealed {
    use crate::error::HandlerError;

    #[allow(unreachable_pub, unnameable_types, reason = "seals `Outcomes`")]
    pub trait Sealed<R> {
        fn into_vec(self, size: usize) -> Vec<Result<R, HandlerError>>;
    }

    impl Sealed<()> for () {
        fn into_vec(self, size: usize) -> Vec<Result<(), HandlerError>> {
            vec![Ok(()); size]
        }
    }

    impl<R> Sealed<R> for Vec<Result<R, HandlerError>> {
        fn into_vec(self, _size: usize) -> Self {
            self
        }
    }
}

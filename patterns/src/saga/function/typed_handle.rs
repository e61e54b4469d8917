//! The handle of a saga function that knows what its input declares.

use std::{fmt, marker::PhantomData, ops::Deref};

use super::{
    forward::Forward,
    handle::Saga,
    signals::SignalReply,
    typed::{SagaInput, SagaWithStatus, Signal, assert_signal},
};
use crate::error::HandlerError;

/// A [`Saga`] whose signals, status and next input the compiler checks against the declaration of its input `I`.
///
/// It dereferences to the `Saga`, or after its [pivot](Self::pivot) to the [`Forward`], which have the steps. Where a
/// function must take a `Saga`, convert that with `into`.
pub struct SagaOf<I, H = Saga>(H, PhantomData<fn() -> I>);

impl<I: SagaInput> From<Saga> for SagaOf<I> {
    fn from(saga: Saga) -> Self {
        Self(saga, PhantomData)
    }
}

impl<I: SagaInput> SagaOf<I> {
    /// Passes the point of no return, as [`Saga::pivot`].
    #[must_use = "steps after the pivot need the returned handle"]
    pub fn pivot(self) -> SagaOf<I, Forward> {
        SagaOf(self.0.pivot(), PhantomData)
    }
}

macro_rules! checked_methods {
    ($handle:ty) => {
        impl<I: SagaInput> SagaOf<I, $handle> {
            /// Waits for a signal, as [`Saga::receive`]. It does not build if the saga declares only other signals.
            pub fn receive<S: Signal>(&self) -> impl Future<Output = (S, SignalReply<S>)> + Send {
                const { assert_signal::<I, S>() };
                self.0.receive()
            }

            /// Sets the status, as [`Saga::set_status`].
            pub fn set_status(&self, status: &I::Status)
            where
                I: SagaWithStatus,
            {
                self.0.set_status(status);
            }

            /// Starts a new run, as [`Saga::continue_as`].
            ///
            /// # Errors
            ///
            /// None; the type lets the function return this future.
            pub fn continue_as(
                self,
                input: &I,
            ) -> impl Future<Output = Result<I::Output, HandlerError>> + Send + use<I> {
                self.0.continue_as(input)
            }
        }
    };
}

checked_methods!(Saga);
checked_methods!(Forward);

impl<I, H> Deref for SagaOf<I, H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.0
    }
}

impl<I, H: fmt::Debug> fmt::Debug for SagaOf<I, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

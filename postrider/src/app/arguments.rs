//! The arguments of a handler beside its message.

#![allow(unreachable_pub, unnameable_types, reason = "the traits are sealed")]

use std::{marker::PhantomData, ops::Deref};

use super::Postrider;
use crate::{
    Context, Saga,
    saga::{SagaInput, SagaOf},
    store::Reach,
};

/// A clone of the [state of the service](super::ServiceBuilder::state), as an argument of a handler.
///
/// With the feature `axum08`, this type and axum's `State` can replace each other, so one import serves routes and handlers.
#[derive(Debug, Clone, Copy, Default)]
#[allow(clippy::exhaustive_structs, reason = "handlers destructure it, and their tests create it")]
pub struct State<S>(pub S);

impl<S> Deref for State<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.0
    }
}

/// Distinguishes the other arguments from the message. It does not depend on the state, so that a missing state has an error
/// of its own.
pub trait Argument {}

impl<S> Argument for State<S> {}
impl Argument for Context {}
impl Argument for Postrider {}
impl Argument for Saga {}
impl<I> Argument for SagaOf<I> {}

/// The kinds of argument that a handler has.
#[derive(Debug, Clone, Copy)]
pub struct Takes {
    client: bool,
    context: bool,
    state: bool,
}

impl Takes {
    pub(super) const NOTHING: Self = Self { client: false, context: false, state: false };
    pub(super) const CLIENT: Self = Self { client: true, ..Self::NOTHING };
    pub(super) const CONTEXT: Self = Self { context: true, ..Self::NOTHING };
    pub(super) const STATE: Self = Self { state: true, ..Self::NOTHING };

    pub(super) const fn and(self, other: Self) -> Self {
        Self {
            client: self.client || other.client,
            context: self.context || other.context,
            state: self.state || other.state,
        }
    }

    /// Returns that of the handler `H`. What a closure has captured counts as a state.
    pub(super) const fn reach<H>(self) -> Reach {
        match self {
            Self { client: false, context: false, .. } => Reach::Outside,
            // With the context, it may pass its idempotency key to an external system.
            Self { context: false, state: false, .. } if size_of::<H>() == 0 => Reach::Commits,
            _ => Reach::Unknown,
        }
    }

    /// As [`reach`](Self::reach), for the function of a local step. Its key stands for the context, but cannot commit.
    pub(super) const fn local_reach<H>(self) -> Reach {
        if self.client { self.reach::<H>() } else { Reach::Outside }
    }
}

/// What a pattern passes to its handler beside the message.
pub trait Scope {
    fn context(&self) -> Option<&Context> {
        None
    }
}

#[derive(Debug)]
pub struct InBatch;

#[derive(Debug)]
pub struct InSaga<I>(Option<Saga>, PhantomData<fn() -> I>);

impl<I> InSaga<I> {
    pub(super) const fn new(saga: Saga) -> Self {
        Self(Some(saga), PhantomData)
    }

    const fn take(&mut self) -> Saga {
        self.0.take().expect("a saga function takes only one `Saga`")
    }
}

impl Scope for InBatch {}
impl<I> Scope for InSaga<I> {}

impl Scope for Context {
    fn context(&self) -> Option<&Context> {
        Some(self)
    }
}

#[diagnostic::on_unimplemented(
    message = "this kind of handler cannot take `{Self}`",
    note = "a batch has a context for each message: use `batch.contexts()`",
    note = "a saga function takes a `Saga` instead of a `Context`, and is added with `.saga_fn(function)`"
)]
pub trait Extract<S, C> {
    const TAKES: Takes = Takes::NOTHING;
    fn extract(post: &Postrider, state: &S, scope: &mut C) -> Self;
}

#[diagnostic::on_unimplemented(
    message = "the handler takes `State<{T}>`, but the state of the service is `{Self}`",
    label = "needs `State<{T}>`",
    note = "call `.state(value)` with a `{T}` before you add the handler"
)]
pub trait IsState<T> {
    fn cloned(&self) -> T;
}

impl<T: Clone> IsState<T> for T {
    fn cloned(&self) -> T {
        self.clone()
    }
}

impl<T, S: IsState<T>, C> Extract<S, C> for State<T> {
    const TAKES: Takes = Takes::STATE;
    fn extract(_: &Postrider, state: &S, _: &mut C) -> Self {
        Self(state.cloned())
    }
}

impl<S> Extract<S, Self> for Context {
    const TAKES: Takes = Takes::CONTEXT;
    fn extract(_: &Postrider, _: &S, context: &mut Self) -> Self {
        context.clone()
    }
}

impl<S, C: Scope> Extract<S, C> for Postrider {
    const TAKES: Takes = Takes::CLIENT;
    fn extract(post: &Self, _: &S, scope: &mut C) -> Self {
        scope.context().map_or_else(|| post.clone(), |context| post.within(context))
    }
}

impl<S, I> Extract<S, InSaga<I>> for Saga {
    fn extract(_: &Postrider, _: &S, scope: &mut InSaga<I>) -> Self {
        scope.take()
    }
}

impl<S, I: SagaInput> Extract<S, InSaga<I>> for SagaOf<I> {
    fn extract(_: &Postrider, _: &S, scope: &mut InSaga<I>) -> Self {
        scope.take().into()
    }
}

impl<S, C> Extract<S, C> for () {
    fn extract(_: &Postrider, _: &S, _: &mut C) {}
}

macro_rules! tuples {
    ($(($($argument:ident)+))*) => {$(
        impl<S, C, $($argument: Extract<S, C>),+> Extract<S, C> for ($($argument,)+) {
            const TAKES: Takes = Takes::NOTHING$(.and($argument::TAKES))+;
            fn extract(post: &Postrider, state: &S, scope: &mut C) -> Self {
                ($($argument::extract(post, state, scope),)+)
            }
        }
    )*};
}

tuples! { (X) (X Y) (X Y Z) }

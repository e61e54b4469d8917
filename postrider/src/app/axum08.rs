//! Lets routes of axum and handlers of messages take the same arguments.

use std::convert::Infallible;

use axum::{
    Router,
    extract::{self, FromRef, FromRequestParts},
    http::request::Parts,
};
use tokio::net::TcpListener;

use super::{
    Postrider, ServiceBuilder, State,
    arguments::{Argument, Extract, IsState},
    local_steps::{Scope, StepArguments},
};
use crate::HandlerError;

impl<S> ServiceBuilder<S> {
    /// Serves routes of axum as the [background part](crate::Service::background) `http`. It starts after all handlers, and
    /// stops before them.
    pub fn http(self, listener: TcpListener, routes: Router) -> Self {
        let server = axum::serve(listener, routes);
        self.configure(|it| {
            it.background("http", async |stop| Ok(server.with_graceful_shutdown(stop).await?))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for Postrider
where
    Self: FromRef<S>,
{
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, state: &S) -> Result<Self, Infallible> {
        Ok(Self::from_ref(state))
    }
}

impl<S: Sync, T: FromRef<S>> FromRequestParts<S> for State<T> {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, state: &S) -> Result<Self, Infallible> {
        Ok(Self(T::from_ref(state)))
    }
}

impl<T> Argument for extract::State<T> {}

impl<T, S: IsState<T>, C> Extract<S, C> for extract::State<T> {
    fn extract(_: &Postrider, state: &S, _: &mut C) -> Self {
        Self(state.cloned())
    }
}

impl<T: Clone + 'static> StepArguments for extract::State<T> {
    fn extract(scope: &Scope) -> Result<Self, HandlerError> {
        scope.state().map(Self)
    }
}

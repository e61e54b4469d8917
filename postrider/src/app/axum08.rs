//! Lets routes of axum and handlers of messages take the same arguments.

use std::{convert::Infallible, future::ready};

use axum::{
    Router,
    body::Body,
    extract::{self, FromRef, FromRequestParts},
    http::{header::CONTENT_TYPE, request::Parts},
    middleware::map_response,
    response::Response,
};
use futures_util::{FutureExt, StreamExt};
use tokio::net::TcpListener;

use super::{
    Postrider, ServiceBuilder, State,
    arguments::{Argument, Extract, IsState},
    local_steps::{Scope, StepArguments},
};
use crate::HandlerError;

impl<S> ServiceBuilder<S> {
    /// Serves routes of axum as the [background part](crate::Service::background) `http`. It starts after all handlers, and
    /// stops before them. A stop waits for running requests, but ends responses of the type `text/event-stream` at once.
    ///
    /// A route can return a [`HandlerError`]. If a handler has failed, the response has the status of the error's class. Other
    /// errors have these:
    ///
    /// | error | status |
    /// |---|---|
    /// | a conflict | 409 |
    /// | an unknown task | 404 |
    /// | an invalid key, or a message that is too large | 400 |
    /// | the `RateLimit` of another service | 429 |
    /// | a store or broker fails or refuses the service, here or in another service | 500, 503 or 504 |
    /// | too many calls are in flight, or another service is overloaded | 503 |
    /// | a request, reply or stored row cannot be decoded; a stored task was lost | 500 |
    pub fn http(self, listener: TcpListener, routes: Router) -> Self {
        self.configure(|it| {
            it.background("http", async |stop| {
                let stop = stop.shared();
                let ending = stop.clone();
                let routes = routes.layer(map_response(move |response| {
                    ready(ending_events(response, ending.clone()))
                }));
                Ok(axum::serve(listener, routes).with_graceful_shutdown(stop).await?)
            })
        })
    }
}

/// Ends server-sent events at a stop, which would otherwise wait for them. Browsers then reconnect.
fn ending_events(response: Response, stop: impl Future<Output = ()> + Send + 'static) -> Response {
    let content_type = response.headers().get(CONTENT_TYPE);
    if !content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream")) {
        return response;
    }
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(stop)))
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

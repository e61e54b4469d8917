//! The HTTP endpoint of a service.

mod body;
mod bounded_listener;
mod gauges;
mod prometheus;
mod redaction;

use std::{future::pending, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderValue, StatusCode, header},
    middleware::map_response,
    response::{IntoResponse, Response},
    routing::get,
};
use postrider_core::{Error, ErrorKind, Escaped, Exchange, Result, Transport};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::bounded_listener::BoundedListener;
use super::{
    asyncapi::AsyncApi, definitions::to_json, health::ServiceMonitor, plan::ServicePlan,
    remote::wire::Link,
};
use crate::{
    background::spawn_boxed,
    consumer::{Defaults, RetryPolicy},
};

/// Time to finish the current responses when the service stops.
const GRACE: Duration = Duration::from_millis(500);

pub(super) struct Listener {
    socket: TcpListener,
    /// The same socket, for [`answer_during`].
    early_socket: std::net::TcpListener,
    address: SocketAddr,
    plan: String,
    definitions: String,
}

impl Listener {
    pub(super) async fn bind(
        address: SocketAddr,
        plan: &ServicePlan,
        transport: &Arc<dyn Transport>,
    ) -> Result<Self> {
        // Before the first message, so that all are counted.
        let _recorder = prometheus::recorder();
        let bound = async {
            let early_socket = TcpListener::bind(address).await?.into_std()?;
            let socket = TcpListener::from_std(early_socket.try_clone()?)?;
            let definitions = definitions(plan, transport).to_string();
            let plan = format!("{plan}\n{}", plan.footprint());
            Ok(Self { address: socket.local_addr()?, socket, early_socket, plan, definitions })
        };
        bound.await.map_err(|error: std::io::Error| {
            let why = format!("cannot listen on the admin address: {error}");
            Error::new(ErrorKind::Unavailable, "start", why)
                .with_context("address", address.to_string())
                .with_source(error)
        })
    }

    pub(super) fn serve(self, monitor: ServiceMonitor, asyncapi: Arc<AsyncApi>) -> Endpoint {
        let Self { socket, address, plan, definitions, .. } = self;
        let ended = CancellationToken::new();
        let close = CancellationToken::new();
        let listener = BoundedListener::new(socket, close.clone());
        let serve = axum::serve(listener, routes(monitor, plan, definitions, asyncapi))
            .with_graceful_shutdown(ended.clone().cancelled_owned());
        let task = spawn_boxed(async move {
            if let Err(error) = serve.await {
                tracing::error!(error = %Escaped(&error), "admin endpoint failed");
            }
        });
        Endpoint { address, task, ended: ended.drop_guard(), close: close.drop_guard() }
    }
}

/// Reports the service as live but not ready while its projections catch up. Otherwise a liveness probe would end the process.
pub(super) fn answer_during<F: Future>(
    listener: Option<&Listener>,
    service: &str,
    waiting: F,
) -> impl Future<Output = F::Output> + use<F> {
    let socket = listener.and_then(|listener| listener.early_socket.try_clone().ok());
    let body =
        Json(json!({ "service": service, "phase": "catching_up", "live": true, "ready": false }));
    async move {
        let Some(socket) = socket.and_then(|socket| TcpListener::from_std(socket).ok()) else {
            return waiting.await;
        };
        let routes = Router::new()
            .route("/health", get(body.clone()))
            .fallback((StatusCode::SERVICE_UNAVAILABLE, body))
            .layer(map_response(close_after_response));
        let serving = async {
            let _never_ends =
                axum::serve(BoundedListener::new(socket, CancellationToken::new()), routes).await;
            pending().await
        };
        tokio::select! {
            biased;
            output = waiting => output,
            output = serving => output,
        }
    }
}

pub(super) struct Endpoint {
    address: SocketAddr,
    task: JoinHandle<()>,
    ended: DropGuard,
    close: DropGuard,
}

impl Endpoint {
    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) async fn end(self) {
        let Self { task, ended, close, .. } = self;
        drop(ended);
        let _in_time = timeout(GRACE, task).await;
        drop(close);
    }
}

/// Includes the event exchange, which publishers need, although they are no parts. `retry_delays` has the longest delay of
/// each queue in milliseconds, from which the command-line tool derives the delay queues. `operations` has the queues of
/// `postrider status`.
fn definitions(plan: &ServicePlan, transport: &Arc<dyn Transport>) -> Value {
    let events = Exchange::topic(Defaults::of(transport).naming.event_exchange());
    let mut json = to_json(&plan.topology().exchange(events), "/");
    let delays = plan.parts.iter().filter(|part| part.held.is_zero()).flat_map(|part| {
        let delay = part.retry.as_ref().map_or(Duration::ZERO, RetryPolicy::longest_delay);
        let millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        part.queues.iter().filter(move |_| !delay.is_zero()).map(move |queue| (queue, millis))
    });
    json["retry_delays"] = delays.collect();
    json["operations"] = to_json(&Link::new(transport).shared(), "/");
    json
}

fn routes(
    monitor: ServiceMonitor,
    plan: String,
    definitions: String,
    asyncapi: Arc<AsyncApi>,
) -> Router {
    let asyncapi = |State(monitor): State<ServiceMonitor>| async move {
        Json(asyncapi.document(&monitor.snapshot()))
    };
    let definitions = ([(header::CONTENT_TYPE, "application/json")], definitions);
    Router::new()
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/snapshot", get(snapshot))
        .route("/metrics", get(metrics))
        .route("/plan", get(|| async { plan }))
        .route("/definitions", get(|| async { definitions }))
        .route("/asyncapi", get(asyncapi))
        .layer(map_response(close_after_response))
        .with_state(monitor)
}

/// Idle connections must not use up the limit.
async fn close_after_response(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn health(State(monitor): State<ServiceMonitor>) -> impl IntoResponse {
    let health = redaction::health(monitor.health());
    (status(health.is_live()), Json(body::json(monitor.service(), &health)))
}

async fn ready(State(monitor): State<ServiceMonitor>) -> impl IntoResponse {
    let health = redaction::health(monitor.health());
    (status(health.is_ready()), Json(body::json(monitor.service(), &health)))
}

async fn snapshot(State(monitor): State<ServiceMonitor>) -> impl IntoResponse {
    Json(redaction::snapshot(monitor.snapshot()))
}

async fn metrics(State(monitor): State<ServiceMonitor>) -> impl IntoResponse {
    let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (headers, prometheus::text(&monitor.snapshot(), &monitor.health()))
}

const fn status(is_good: bool) -> StatusCode {
    if is_good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

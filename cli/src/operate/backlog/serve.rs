//! Serves the latest count. Requests cause no reads, so a slow broker does not run into the timeout of a scaler.

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use tokio::{net::TcpListener, sync::watch, time::sleep};

use super::count::{Backlog, Counter};
use crate::operate::{liveness::Liveness, output::printable, signals::interrupted};

const INTERVAL: Duration = Duration::from_secs(5);

type Reading = Result<Backlog, String>;

pub(super) async fn run(counter: &mut Counter<'_>, address: SocketAddr) -> crate::Result<String> {
    let interrupted = interrupted()?;
    let listener = TcpListener::bind(address)
        .await
        .map_err(|error| format!("cannot listen on {address}: {error}"))?;
    let (sender, latest) = watch::channel::<Reading>(Err("the first count has not ended".into()));
    let liveness = Liveness::new();
    liveness.watch_broker(counter.transport);
    if let Some(store) = &counter.store {
        liveness.watch_store(store);
    }
    let routes: Router = Router::new()
        .route("/backlog", get(backlog))
        .route("/metrics", get(metrics))
        .route("/health", get(health).with_state(liveness))
        .with_state(latest);
    let address = listener.local_addr()?;
    crate::print(&format!("The backlog is served until Ctrl-C at http://{address}/backlog\n"))?;
    tokio::select! {
        served = axum::serve(listener, routes).into_future() => served?,
        never = refresh(counter, &sender) => match never {},
        () = interrupted => {}
    }
    Ok(String::new())
}

async fn refresh(counter: &mut Counter<'_>, latest: &watch::Sender<Reading>) -> Infallible {
    loop {
        let reading = counter.read().await.map_err(|error| printable(&error.to_string()));
        if let Err(cause) = &reading
            && latest.borrow().as_ref().err() != Some(cause)
        {
            eprintln!("warning: cannot read the backlog: {cause}");
        }
        latest.send_modify(|it| *it = reading);
        sleep(INTERVAL).await;
    }
}

async fn health(State(liveness): State<Liveness>) -> StatusCode {
    if liveness.is_live() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

async fn backlog(State(latest): State<watch::Receiver<Reading>>) -> Response {
    match &*latest.borrow() {
        Ok(backlog) => Json(backlog).into_response(),
        Err(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")).into_response(),
    }
}

async fn metrics(State(latest): State<watch::Receiver<Reading>>) -> Response {
    let text = gauges(latest.borrow().as_ref().ok());
    ([("content-type", "text/plain; version=0.0.4")], text).into_response()
}

fn gauges(backlog: Option<&Backlog>) -> String {
    let head = |name: &str, help: &str| format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    let mut up = head("postrider_backlog_up", "Whether the latest count succeeded.");
    up += &format!("postrider_backlog_up {}\n", u8::from(backlog.is_some()));
    let Some(backlog) = backlog else { return up };
    let mut messages = head("postrider_backlog_messages", "Messages that need a worker.");
    let mut consumers = head("postrider_backlog_consumers", "Consumers of the queue.");
    for (name, it) in &backlog.queues {
        let name = name.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let queue = format!("queue=\"{name}\"");
        let states = [("waiting", it.waiting), ("running", it.running), ("parked", it.parked)];
        for (state, count) in states {
            messages +=
                &format!("postrider_backlog_messages{{{queue},state=\"{state}\"}} {count}\n");
        }
        consumers += &format!("postrider_backlog_consumers{{{queue}}} {}\n", it.consumers);
    }
    let mut demand = head("postrider_backlog_demand", "The work that a scaler should follow.");
    demand += &format!("postrider_backlog_demand {}\n", backlog.demand);
    let mut work = Vec::new();
    if let Some(due) = backlog.due {
        work.extend([("outbox", due.outbox), ("sagas", due.sagas), ("ticks", due.ticks)]);
    }
    if !backlog.projections.is_empty() {
        work.push(("projections", backlog.projections.values().sum()));
    }
    let mut due = String::new();
    if !work.is_empty() {
        due = head("postrider_backlog_due", "Work in the store that needs an instance.");
    }
    for (kind, count) in work {
        due += &format!("postrider_backlog_due{{kind=\"{kind}\"}} {count}\n");
    }
    [up, messages, consumers, demand, due].concat()
}

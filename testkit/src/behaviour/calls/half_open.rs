//! Half-open connections of a client or a server; see `faults::half_open`.

use std::time::Duration;

use postrider_patterns::{Context, Gather};
use tokio::sync::mpsc;

use super::service::{Double, MATH, Service, wait_for_cancellation, with_timeout};
use crate::{
    TestContext,
    behaviour::{
        Behaviour,
        faults::half_open::{RECOVERS_WITHIN, UNLOCKED_WITHIN},
        need::NETWORK,
        support::lost,
    },
    wait::until_ok,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(client_calls_while_old_connection_is_half_open, NETWORK),
        Behaviour::new(server_restores_queues_of_half_open_connection, NETWORK),
    ]
}

async fn client_calls_while_old_connection_is_half_open(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let _server = service.start(Service::doubling()).await;
    let (proxy, connection) = ctx.connect_through_proxy(None).await;
    let client = service.client_on(&connection.transport).connect().await;
    let client = client.expect("a client");
    assert_eq!(client.call(MATH, &Double(1)).await.expect("a reply"), 2);
    let mut events = connection.transport.events();
    proxy.orphan();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    let detected = ctx.env().now();
    ctx.eventually("a call succeeds", async || {
        let call = client.call_with(MATH, &Double(21), with_timeout(Duration::from_secs(1)));
        call.await.map_err(|error| error.to_string())
    })
    .await;
    ctx.assert_at_most(ctx.env().now() - detected, RECOVERS_WITHIN);
}

/// These are the exclusive queues for broadcasts and cancellations.
async fn server_restores_queues_of_half_open_connection(ctx: TestContext) {
    let service = Service::new(ctx.clone());
    let (sender, mut progress) = mpsc::unbounded_channel();
    let server = Service::server().method(move |Double(number), context: Context| {
        let sender = sender.clone();
        async move {
            if number == 0 { wait_for_cancellation(context, sender).await } else { Ok(number) }
        }
    });
    let (proxy, connection) = ctx.connect_through_proxy(None).await;
    let _server = service.start_on(&connection.transport, server).await;
    let (client, _connection) = service.client().await;
    let mut events = connection.transport.events();
    proxy.orphan();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    until_ok(UNLOCKED_WITHIN, async || {
        let gather = Gather::all().with_timeout(Duration::from_secs(2));
        match client.gather(MATH, &Double(1), gather).await {
            Ok(gathered) if gathered.answers.len() == 1 => Ok(()),
            other => Err(format!("the server receives no broadcasts: {other:?}")),
        }
    })
    .await;
    ctx.eventually("the queue for cancellations is restored", async || {
        match connection.transport.health().missing {
            missing if missing.is_empty() => Ok(()),
            missing => Err(format!("{missing:?}")),
        }
    })
    .await;
    // Until the broker closes the old connection, its consumer takes every other request.
    until_ok(UNLOCKED_WITHIN, async || match ctx.transport().queue_info(&service.queue()).await {
        Ok(Some(info)) if info.consumers == 1 => Ok(()),
        other => Err(format!("the old consumer remains: {other:?}")),
    })
    .await;
    let call = client.call_async(MATH, &Double(0));
    assert_eq!(ctx.wait_for("the start", progress.recv()).await, Some("started"));
    drop(call);
    assert_eq!(ctx.wait_for("the cancellation", progress.recv()).await, Some("cancelled"));
}

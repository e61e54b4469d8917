use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::{Queue, Topology, Transport};
use postrider_patterns::{Context, Gather, HandlerError, Running};
use tokio::sync::{Barrier, mpsc};

use super::service::{Double, MATH, Service, failed, unavailable};
use crate::{
    TestContext,
    behaviour::{Behaviour, need::TOPOLOGY},
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(collects_one_outcome_of_each_server, TOPOLOGY),
        Behaviour::new(cancels_other_servers_after_enough_replies, TOPOLOGY),
        Behaviour::new(reports_missing_replies_at_deadline, TOPOLOGY),
        Behaviour::new(gather_fails_without_servers, TOPOLOGY),
        Behaviour::new(server_handles_calls_after_losing_its_broadcast_queue, TOPOLOGY),
    ]
}

#[derive(Debug, Clone, Copy)]
enum Handler {
    Reply,
    Fail,
    Wait,
}

/// Returns a receiver of cancellations. Handlers continue when all servers have the request, since a server does not
/// handle a cancelled request.
async fn servers<const N: usize>(
    service: &Service,
    handlers: [Handler; N],
) -> (Vec<(Running, Arc<dyn Transport>)>, mpsc::UnboundedReceiver<()>) {
    let (cancelled, cancellations) = mpsc::unbounded_channel();
    let barrier = Arc::new(Barrier::new(N));
    let mut servers = Vec::new();
    for handler in handlers {
        let connection = service.ctx.connect().await;
        let (cancelled, barrier) = (cancelled.clone(), Arc::clone(&barrier));
        let server = Service::server().method(move |Double(number), context: Context| {
            let (cancelled, barrier) = (cancelled.clone(), Arc::clone(&barrier));
            async move {
                barrier.wait().await;
                match handler {
                    Handler::Reply => Ok(number * 2),
                    Handler::Fail => Err(HandlerError::rejected("NOT_ME", "ask another")),
                    Handler::Wait => {
                        context.cancellation().cancelled().await;
                        cancelled.send(())?;
                        pending().await
                    }
                }
            }
        });
        let running = service.start_on(&connection.transport, server).await;
        servers.push((running, connection.transport));
    }
    service.ctx.wait_for_consumers(&service.queue(), N as u32).await;
    (servers, cancellations)
}

async fn collects_one_outcome_of_each_server(ctx: TestContext) {
    use Handler::{Fail, Reply};
    let service = Service::new(ctx);
    let (_servers, _) = servers(&service, [Reply, Fail, Reply]).await;
    let (client, _connection) = service.client().await;
    let gathered = service.reply(client.gather(MATH, &Double(21), Gather::all())).await;
    assert_eq!(gathered.answers.iter().map(|answer| answer.data).collect::<Vec<_>>(), [42, 42]);
    assert_ne!(gathered.answers[0].from, gathered.answers[1].from);
    assert_eq!(gathered.errors.len(), 1);
    assert_eq!(gathered.errors[0].error.code(), "NOT_ME");
    assert_eq!((gathered.missing, gathered.reached), (0, false));
    assert_eq!(client.stats().in_flight, 0);
}

async fn cancels_other_servers_after_enough_replies(ctx: TestContext) {
    use Handler::{Reply, Wait};
    let service = Service::new(ctx.clone());
    let (_servers, mut cancellations) = servers(&service, [Wait, Reply, Reply, Wait]).await;
    let (client, _connection) = service.client().await;
    for (gather, replies) in [(Gather::first(), 1), (Gather::quorum(2), 2)] {
        let gathered = service.reply(client.gather(MATH, &Double(1), gather)).await;
        assert_eq!(gathered.answers.len(), replies);
        assert_eq!((gathered.missing, gathered.reached), (4 - replies, true));
        for _ in 0..2 {
            ctx.wait_for("a cancellation", cancellations.recv()).await;
        }
    }
}

async fn reports_missing_replies_at_deadline(ctx: TestContext) {
    use Handler::{Reply, Wait};
    let service = Service::new(ctx.clone());
    let (_servers, mut cancellations) = servers(&service, [Reply, Wait]).await;
    let (client, _connection) = service.client().await;
    // Long enough for the one reply, also on a busy machine.
    let timeout = Duration::from_secs(2);
    let began = ctx.env().now();
    let gather = Gather::all().with_timeout(timeout);
    let gathered = service.reply(client.gather(MATH, &Double(1), gather)).await;
    ctx.assert_on_time(ctx.env().now() - began, timeout);
    assert_eq!((gathered.answers.len(), gathered.missing, gathered.reached), (1, 1, false));
    ctx.wait_for("a cancellation", cancellations.recv()).await;
}

async fn gather_fails_without_servers(ctx: TestContext) {
    let service = Service::new(ctx);
    let (client, _connection) = service.client().await;
    failed(client.gather(MATH, &Double(1), Gather::all()).await, unavailable);
    let services = [MATH, "history"];
    let gathered = client.gather_from(&services, &Double(1), Gather::all()).await;
    assert_eq!((gathered.errors.len(), gathered.reached), (2, false));
    let _server = service.start(Service::doubling()).await;
    let gathered = client.gather_from(&services, &Double(1), Gather::first()).await;
    assert_eq!((gathered.answers[0].from.as_str(), gathered.answers[0].data), (MATH, 2));
    assert!(gathered.reached);
}

async fn server_handles_calls_after_losing_its_broadcast_queue(ctx: TestContext) {
    let service = Service::new(ctx);
    let (servers, _) = servers(&service, [Handler::Reply]).await;
    let (client, _connection) = service.client().await;
    let gathered = service.reply(client.gather(MATH, &Double(1), Gather::all())).await;
    let (server, transport) = &servers[0];
    let queue = Queue::exclusive(service.broadcast_queue(&gathered.answers[0].from));
    transport.remove(&Topology::new().queue(queue)).await.expect("removed");
    failed(client.gather(MATH, &Double(1), Gather::all()).await, unavailable);
    assert_eq!(service.reply(client.call(MATH, &Double(21))).await, 42);
    assert!(server.is_running());
}

use std::time::Duration;

use futures_util::StreamExt;
use postrider_core::{Error, TransportEvent};
use tokio::time::timeout;

use crate::{
    server, service,
    support::{Created, Job, Patterns, World, assert_at_most, eventually, in_time, tests},
    welcome, worker,
};

tests! {
    on_servers:
        starting_and_publishing_fail_in_time_while_the_broker_is_unreachable;
}

async fn starting_and_publishing_fail_in_time_while_the_broker_is_unreachable(world: &World) {
    // The timeout of the transports is 30 seconds.
    const LIMIT: Duration = Duration::from_secs(45);
    let (proxy, transport) = world.connect_through_proxy().await;
    let (bus, queue) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let worker = || worker().on(|_: Job, _| async { Ok(()) });
    let (server, service) = (server(), service(&transport).worker(worker()));
    let mut events = transport.events();
    proxy.refuse();
    proxy.cut();
    in_time(async { while !matches!(events.next().await, Some(TransportEvent::Lost { .. })) {} })
        .await;
    let assert_retryable = |error: Error| assert!(error.is_retryable(), "{error}");
    // Starting can be cancelled.
    if let Ok(started) = timeout(Duration::from_millis(10), worker().start(&transport)).await {
        assert_retryable(started.unwrap_err());
    }
    let (job, event) = (Job { number: 1 }, Created { order: 1 });
    let all = async {
        tokio::join!(
            async { assert_retryable(worker().start(&transport).await.unwrap_err()) },
            async { assert_retryable(bus.subscribe(welcome()).await.unwrap_err()) },
            async { assert_retryable(server.start(&transport).await.unwrap_err()) },
            async { assert_retryable(service.start().await.unwrap_err()) },
            async { assert!(bus.publish(&event).await.is_err()) },
            async { assert!(queue.submit(&job).await.is_err()) },
        )
    };
    let start = transport.env().now();
    in_time(all).await;
    assert_at_most(start.elapsed(), LIMIT);
    proxy.heal();
    let running = in_time(async {
        loop {
            match worker().start(&transport).await {
                Ok(running) => return running,
                Err(error) => assert_retryable(error),
            }
        }
    });
    let running = running.await;
    in_time(queue.submit(&job)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked >= 1).await;
}

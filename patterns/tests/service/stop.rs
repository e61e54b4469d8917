use std::future::pending;

use postrider_core::ConnectionState;
use postrider_patterns::{CallOptions, HandlerError, PartHealth, PartState, RpcClient};
use tokio::{sync::oneshot, time::sleep};

use crate::{
    server, service,
    support::{
        Gate, Job, Patterns, SECOND, TIMEOUT, World, assert_at_most, eventually, in_time,
        remove_queue, tests, wait_for_ready,
    },
    wait_for_queue, worker,
};

tests! {
    any_broker:
        all_parts_stop_consuming_before_the_first_is_drained,
        reports_and_requeues_unfinished_messages_at_the_deadline,
        ended_part_does_not_affect_the_others,
        service_ends_when_all_parts_have_ended;
    in_memory:
        background_parts_can_call_the_others_until_they_end,
        http_server_finishes_its_responses_within_the_stop_deadline,
        service_ends_with_the_error_of_its_http_server;
}

async fn all_parts_stop_consuming_before_the_first_is_drained(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let service = service(&transport).worker(gate.handle(worker())).rpc(server());
    let running = service.stop_deadline(TIMEOUT).start().await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    let monitor = running.monitor();
    let stopping = tokio::spawn(running.stop());
    let has_ended = |part: &PartHealth| matches!(part.state, PartState::Ended(None));
    eventually(|| monitor.health(), |health| health.parts.iter().all(has_ended)).await;
    world.submit(&transport, [2]).await;
    wait_for_ready(&*transport, &world.job_queue(), 1).await;
    let rpc = world.naming().rpc_queue("mail");
    wait_for_queue(&transport, &rpc, |_, consumers| consumers == 0).await;
    assert!(!stopping.is_finished());
    assert_eq!(gate.started(), [1]);
    gate.open(1);
    assert!(in_time(stopping).await.unwrap().is_clean());
}

async fn reports_and_requeues_unfinished_messages_at_the_deadline(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let service = service(&transport).rpc(server()).worker(gate.handle(worker()));
    let running = service.stop_deadline(SECOND).start().await.unwrap();
    world.submit(&transport, 0..3).await;
    gate.wait_for(3).await;
    let start = transport.env().now();
    let report = running.stop().await;
    let took = transport.env().now() - start;
    assert!(took >= SECOND, "{took:?}");
    assert_at_most(took, 4 * SECOND);
    let unfinished: Vec<_> = report.unfinished().collect();
    let [part] = &unfinished[..] else { panic!("{unfinished:?}") };
    assert_eq!((&*part.part, part.report.released), ("worker job", 3));
    assert_eq!(part.queues, [world.job_queue()]);
    wait_for_ready(&*transport, &world.job_queue(), 3).await;
}

async fn ended_part_does_not_affect_the_others(world: &World) {
    let transport = world.transport().await;
    let worker = worker().on(|_: Job, _| async { Ok(()) });
    let running = service(&transport).worker(worker).rpc(server()).start().await.unwrap();
    let monitor = running.monitor();
    remove_queue(&*world.transport().await, world.job_queue()).await;
    // RabbitMQ closes the connection if the consumer resubscribes while its queue is half deleted.
    let health = eventually(
        || monitor.health(),
        |health| !health.is_live() && health.connection == ConnectionState::Connected,
    )
    .await;
    let PartState::Ended(Some(error)) = &health.parts[0].state else { panic!("{health:?}") };
    assert!(error.to_string().contains("job"), "{error}");
    assert!(matches!(health.parts[1].state, PartState::Consuming));
    assert!(running.stop().await.is_clean());
}

async fn service_ends_when_all_parts_have_ended(world: &World) {
    let transport = world.transport().await;
    let worker = worker().on(|_: Job, _| async { Ok(()) });
    let running = service(&transport).worker(worker).start().await.unwrap();
    let ended = tokio::spawn(running.run_until_signal());
    remove_queue(&*world.transport().await, world.job_queue()).await;
    let error = in_time(ended).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("all parts have ended"), "{error}");
}

async fn background_parts_can_call_the_others_until_they_end(world: &World) {
    let transport = world.transport().await;
    let client = RpcClient::new(&transport).await.unwrap();
    let (respond, mut response) = oneshot::channel();
    let service = service(&transport).rpc(server()).background("http", |shutdown| async move {
        shutdown.await;
        let options = CallOptions::default();
        respond.send(client.call_named::<_, String>("mail", "ping", &(), options).await).unwrap();
        Ok(())
    });
    service.start().await.unwrap().stop().await;
    assert!(response.try_recv().unwrap().is_ok());
}

async fn http_server_finishes_its_responses_within_the_stop_deadline(world: &World) {
    let transport = world.transport().await;
    let (respond, mut response) = oneshot::channel();
    let service = service(&transport)
        .background("http", |shutdown| async move {
            shutdown.await;
            sleep(SECOND).await;
            respond.send(()).unwrap();
            Ok(())
        })
        .background("event stream", |_| async { pending().await });
    let running = service.stop_deadline(2 * SECOND).start().await.unwrap();
    assert!(running.monitor().health().is_ready());
    let start = transport.env().now();
    running.stop().await;
    assert_eq!(response.try_recv(), Ok(()));
    assert!(transport.env().now() - start < 3 * SECOND);
}

async fn service_ends_with_the_error_of_its_http_server(world: &World) {
    let service = service(&world.transport().await);
    let service = service.background("http", |_| async { Err(HandlerError::internal("no port")) });
    let error = in_time(service.start().await.unwrap().run_until_signal()).await.unwrap_err();
    assert!(error.to_string().contains("no port"), "{error}");
}

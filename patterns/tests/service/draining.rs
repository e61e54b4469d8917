//! While a service finishes its requests, it takes only the work that they await.

use std::{future::pending, sync::Arc};

use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Limit, RpcClient, Service, Store, SubmitOptions, Subscription, WorkQueue,
    store::InMemoryStore,
};
use tokio::{sync::oneshot, time::sleep};

use crate::{
    server, service,
    support::{
        Created, Gate, HOUR, Job, Log, Patterns, SECOND, TestTransport, World, in_time, tests,
        wait_for_ready,
    },
    worker,
};

tests! {
    any_broker:
        runs_only_the_awaited_tasks_of_a_backlog;
    in_memory:
        takes_no_tasks_or_events_while_a_response_is_open,
        passes_no_tasks_where_that_counts_as_a_failure,
        leaves_the_backlog_to_others_while_an_awaited_task_is_delayed,
        resumes_parked_tasks_only_for_an_awaited_one,
        serves_requests_during_the_stop_delay;
}

const BACKLOG: u32 = 300;

/// Stops the service while a request submits a stored and a tracked task behind a backlog. Returns the tasks that have run.
async fn await_behind_a_backlog(world: &World, transport: &Arc<dyn Transport>) -> Vec<u32> {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let queue = WorkQueue::builder(transport).store(&store).connect().await.unwrap();
    let (gate, (stopping, stopped), (respond, response)) =
        (Gate::default(), oneshot::channel(), oneshot::channel::<()>());
    gate.open(usize::from(u16::MAX));
    let service = service(transport).store(&store).worker(gate.handle(worker()));
    let service = service.stop_deadline(HOUR).background("http", |shutdown| async move {
        shutdown.await;
        stopping.send(()).unwrap();
        Ok(response.await?)
    });
    let request = async {
        stopped.await.unwrap();
        world.submit(transport, 0..BACKLOG).await;
        let id = queue.submit_with(&Job { number: 1_000 }, SubmitOptions::default().stored()).await;
        let result = queue.tasks().unwrap().result::<u32>(&id.unwrap()).await;
        assert_eq!(result.unwrap(), 1_000);
        let handle = queue.submit_for_result(&Job { number: 1_001 }, SubmitOptions::default());
        assert_eq!(handle.await.unwrap().result().await.unwrap(), 1_001);
        respond.send(()).unwrap();
    };
    let running = service.start().await.unwrap();
    let (report, ()) = tokio::join!(running.stop(), in_time(request));
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(report.parts[1].report.finished, gate.started().len() as u64);
    gate.started()
}

async fn runs_only_the_awaited_tasks_of_a_backlog(world: &World) {
    let transport = world.transport().await;
    let started = await_behind_a_backlog(world, &transport).await;
    if transport.capabilities().uncounted_release {
        assert_eq!(started, [1_000, 1_001]);
        wait_for_ready(&*transport, &world.job_queue(), BACKLOG.into()).await;
    }
}

async fn passes_no_tasks_where_that_counts_as_a_failure(world: &World) {
    let transport =
        TestTransport::claiming(world.transport().await, |it| it.uncounted_release = false);
    let started = await_behind_a_backlog(world, &transport).await;
    assert_eq!(started.len(), BACKLOG as usize + 2);
}

fn with_open_response(transport: &Arc<dyn Transport>) -> Service {
    service(transport).background("http", |_| async { pending().await })
}

async fn takes_no_tasks_or_events_while_a_response_is_open(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let (bus, received) = (world.bus(&transport).await, Log::default());
    let mut service = with_open_response(&transport).worker(gate.handle(worker()));
    for (kind, subscription) in [
        ("durable", Subscription::durable("mail", "welcome").unordered()),
        ("ordered", Subscription::durable("mail", "history").ordered_by_key(2)),
        ("ephemeral", Subscription::ephemeral("cache")),
    ] {
        let received = received.clone();
        let subscription = subscription.on(move |_: Created, _| {
            received.push(kind);
            async { Ok(()) }
        });
        service = service.subscription(&bus, subscription);
    }
    let running = service.start().await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    let traffic = async {
        sleep(SECOND).await;
        world.submit(&transport, [2]).await;
        bus.publish(&Created { order: 1 }).await.unwrap();
        gate.open(2);
    };
    let (report, ()) = tokio::join!(running.stop(), traffic);
    assert!(report.is_clean(), "{report:?}");
    assert_eq!((gate.started(), report.parts[1].report.finished), (vec![1], 1));
    assert_eq!(received.items(), ["ephemeral"]);
}

async fn leaves_the_backlog_to_others_while_an_awaited_task_is_delayed(world: &World) {
    let (transport, own, other) = (world.transport().await, Gate::default(), Gate::default());
    let running =
        with_open_response(&transport).worker(own.handle(worker())).start().await.unwrap();
    let queue = world.work_queue(&transport).await;
    let later = SubmitOptions::default().with_delay(HOUR);
    let handle = queue.submit_for_result(&Job { number: 0 }, later).await.unwrap();
    let others = async {
        world.submit(&transport, 1..=3).await;
        sleep(SECOND).await;
        let _other = other.handle(worker()).start(&world.transport().await).await.unwrap();
        other.wait_for(3).await;
    };
    tokio::select! {
        biased;
        _ = running.stop() => panic!("the backlog was held until the end"),
        _ = handle.result() => panic!("the task is delayed"),
        () = others => assert_eq!(own.started(), [0; 0]),
    }
}

async fn resumes_parked_tasks_only_for_an_awaited_one(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let worker = gate.handle(worker()).limit(Limit::at_once(1));
    let running =
        with_open_response(&transport).store(&store).worker(worker).start().await.unwrap();
    let queue = world.work_queue(&transport).await;
    world.submit(&transport, [1, 2]).await;
    sleep(SECOND).await;
    let request = async {
        gate.open(3);
        sleep(5 * SECOND).await;
        assert_eq!(gate.started(), [1]);
        let handle = queue.submit_for_result(&Job { number: 3 }, SubmitOptions::default());
        assert_eq!(in_time(handle.await.unwrap().result()).await.unwrap(), 3);
    };
    assert!(tokio::join!(biased; running.stop(), request).0.is_clean());
    assert_eq!(gate.started(), [1, 2, 3]);
}

async fn serves_requests_during_the_stop_delay(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let (client, (end, mut ended)) =
        (RpcClient::new(&transport).await.unwrap(), oneshot::channel());
    let service = service(&transport).rpc(server()).worker(gate.handle(worker()));
    let service = service.stop_delay(10 * SECOND).stop_deadline(4 * SECOND);
    let service = service.background("http", |shutdown| async move {
        shutdown.await;
        sleep(SECOND).await;
        end.send(()).unwrap();
        Ok(())
    });
    let running = service.start().await.unwrap();
    let monitor = running.monitor();
    let traffic = async {
        sleep(9 * SECOND).await;
        assert!(!monitor.health().is_ready() && monitor.health().is_live());
        world.submit(&transport, [1]).await;
        client.call_named::<_, String>("mail", "ping", &(), CallOptions::default()).await.unwrap();
        assert!(ended.is_empty());
    };
    assert!(tokio::join!(running.stop(), traffic).0.is_clean());
    assert_eq!((ended.try_recv(), gate.started()), (Ok(()), vec![]));
}

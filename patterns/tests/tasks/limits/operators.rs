//! What operators see of parked tasks, and how they remove them.

use postrider_patterns::{
    Limit, RunningService, Service, StoredStatus, SubmitOptions, Task, Tasks, Worker,
    operations::Fleet,
    service::{ProblemKind, Severity},
    store::{Lane, Tenant},
    work_queue::ParkedTasks,
};
use tokio::time::sleep;

use super::{Billing, Invoice, MILLI, by_customer, invoice};
use crate::support::{HOUR, SECOND, World, tests};

tests! {
    in_memory:
        count_as_backlog_and_are_listed_and_dropped,
        are_a_problem_until_a_worker_with_the_store_runs,
        wake_a_worker_without_limits;
}

async fn start(billing: &Billing, worker: Worker) -> RunningService {
    Service::new("billing", &billing.transport)
        .store(&billing.store)
        .worker(worker)
        .start()
        .await
        .unwrap()
}

async fn count_as_backlog_and_are_listed_and_dropped(world: &World) {
    let billing = Billing::new(world).await;
    let service =
        start(&billing, billing.worker(MILLI).limit(by_customer(Limit::per(1, HOUR)))).await;
    billing.submit("a", 0..251).await;
    billing.submit("b", 0..50).await;
    sleep(SECOND).await;
    let stored = billing
        .queue
        .submit_with(&invoice("b", 50), SubmitOptions::default().stored())
        .await
        .unwrap();
    sleep(100 * SECOND).await;
    let snapshot = service.monitor().snapshot();
    assert_eq!(snapshot.parts[0].backlog, Some(300));
    let overview = Fleet::new(&billing.transport).survey().await.unwrap();
    assert_eq!(overview.services[0].parts[0].backlog, Some(300));
    let [problem] = &snapshot.problems[..] else { panic!("{:?}", snapshot.problems) };
    assert!(
        problem.severity == Severity::Notice && problem.message.starts_with("300 tasks wait"),
        "{problem:?}"
    );

    let (parked, lane) = (
        ParkedTasks::new(&billing.store),
        Lane::new(Tenant::of(&billing.transport), Invoice::QUEUE),
    );
    let first = parked.list(&lane, None, 210).await.unwrap();
    let rest = parked.list(&lane, first.next.as_deref(), 210).await.unwrap();
    assert_eq!((first.tasks.len(), rest.tasks.len(), rest.next), (210, 90, None));
    for other in
        [Lane::new(Tenant::named("other"), Invoice::QUEUE), Lane::new(lane.tenant.clone(), "other")]
    {
        assert_eq!(parked.remove_all(&other).await.unwrap(), 0);
    }
    assert_eq!(parked.remove(&lane, &[stored.as_str(), "unknown"]).await.unwrap(), 1);
    assert_eq!(
        Tasks::new(&billing.store).get(&stored).await.unwrap().unwrap().status,
        StoredStatus::Cancelled
    );
    assert_eq!(parked.remove_all(&lane).await.unwrap(), 299);
    sleep(2 * HOUR).await;
    assert_eq!((billing.runs.done(), service.monitor().health().problems), (2, Vec::new()));
    billing.assert_leaves_nothing().await;
}

async fn are_a_problem_until_a_worker_with_the_store_runs(world: &World) {
    let billing = Billing::new(world).await;
    let (limited, _) = billing.start(billing.worker(MILLI).limit(Limit::per(1, HOUR))).await;
    billing.submit("a", 0..97).await;
    sleep(20 * SECOND).await;
    limited.stop(SECOND).await;
    let without_store = Service::new("billing", &billing.transport).worker(billing.worker(MILLI));
    let _rolled_back = without_store.start().await.unwrap();
    let problems = async || {
        Fleet::new(&billing.transport).store(billing.store.clone()).survey().await.unwrap().problems
    };
    sleep(100 * SECOND).await;
    let found = problems().await;
    let [problem] = &found[..] else { panic!("{found:?}") };
    assert_eq!((problem.kind, problem.severity), (ProblemKind::Backlog, Severity::Degraded));
    assert!(
        problem.message.contains("96 tasks") && problem.message.contains("parked list invoice"),
        "{problem:?}"
    );

    let _repaired = start(&billing, billing.worker(MILLI)).await;
    billing.wait_for(97).await;
    sleep(15 * SECOND).await;
    assert_eq!(problems().await, []);
}

async fn wake_a_worker_without_limits(world: &World) {
    let billing = Billing::new(world).await;
    let (old, _) = billing.start(billing.worker(MILLI).limit(Limit::per(1, 10 * SECOND))).await;
    let _new = start(&billing, billing.worker(MILLI).prefetch(1).concurrency(1)).await;
    sleep(SECOND).await;
    billing.submit("a", 0..50).await;
    sleep(SECOND).await;
    old.stop(SECOND).await;
    assert!(billing.parked().await > 0);
    billing.wait_for(50).await;
}

use postrider_core::{Queue, Transport};
use postrider_patterns::{
    CallOptions, Defaults, Limit, OutboxRelay, RpcClient, RpcServer, Running, Schedule, Scheduler,
    Service, SubmitOptions, Tasks, WorkQueue, Worker,
    schedule::RunningScheduler,
    service::{ProblemKind, Severity},
    store::Tenants,
};
use tokio::time::sleep;

use super::{Database, Program};
use crate::support::{HOUR, Job, Log, SECOND, declare_queue, take};

impl Program {
    async fn scheduler(&self, name: &str) -> RunningScheduler {
        let schedule = Schedule::every(name, HOUR).submit(|_| Job { number: 1 });
        Scheduler::new(&self.store).schedule(schedule).start(&self.transport).await.unwrap()
    }

    /// Runs a job each 30 seconds.
    async fn worker(&self, done: &Log<u32>) -> Running {
        let done = done.clone();
        let worker = Worker::new("job").on(move |job: Job, _| {
            done.push(job.number);
            async { Ok(()) }
        });
        let worker = worker.store(&self.store).limit(Limit::per(1, 30 * SECOND));
        worker.start(&self.transport).await.unwrap()
    }

    async fn queue(&self) -> WorkQueue {
        WorkQueue::builder(&self.transport).store(&self.store).connect().await.unwrap()
    }

    /// Starts a server that replies with `name`, and calls it with a fixed idempotency key.
    async fn pay(&self, name: &'static str) -> (String, Running) {
        let server = RpcServer::new("bank").idempotent_with(&self.store);
        let server = server.method_named("pay", move |(): (), _| async move { Ok(name) });
        let running = server.start(&self.transport).await.unwrap();
        let client = RpcClient::builder(&self.transport).name("shop").connect().await.unwrap();
        let options = CallOptions::default().with_idempotency_key("7");
        (client.call_named("bank", "pay", &(), options).await.unwrap(), running)
    }
}

async fn declare_jobs(transport: &dyn Transport) {
    declare_queue(transport, Queue::durable("job")).await;
}

#[tokio::test(start_paused = true)]
async fn messages_move_also_if_their_program_never_had_a_relay() {
    for had_relay in [true, false] {
        let database = Database::new();
        let [old, new] = [(); 2].map(|()| database.program());
        if had_relay {
            let relay = OutboxRelay::new(&old.store).start(&old.transport).await.unwrap();
            relay.stop(SECOND).await;
        }
        let job = old.queue().await.outbox(&Job { number: 1 }, &SubmitOptions::default()).unwrap();
        old.store.commit(job).await.unwrap();
        declare_jobs(&*new.transport).await;
        let _relay = OutboxRelay::new(&new.store).start(&new.transport).await.unwrap();
        sleep(if had_relay { SECOND } else { 12 * SECOND }).await;
        assert_eq!(database.store.messages(0, 1).await.unwrap(), []);
        let message = take(&*new.transport, "job").await;
        assert!(message.headers.iter().all(|(name, _)| !name.contains("outbox")), "{message:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_schedule_moves_with_its_pause_to_the_program_that_defines_it() {
    for has_crashed in [false, true] {
        let database = Database::new();
        let [old, stranger, new] = [(); 3].map(|()| database.program());
        let scheduler = old.scheduler("report").await;
        scheduler.schedules().pause("report").await.unwrap();
        let _stranger = stranger.scheduler("other").await;
        if has_crashed {
            old.crash(scheduler);
        } else {
            scheduler.stop(SECOND).await;
            sleep(60 * SECOND).await;
        }
        let scheduler = new.scheduler("report").await;
        sleep(12 * SECOND).await;
        assert!(scheduler.schedules().get("report").await.unwrap().unwrap().is_paused);
        let listed = Tenants::new(&database.store).list().await.unwrap();
        assert!(listed.iter().all(|it| it.tenant != old.tenant()), "{listed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn parked_and_stored_tasks_move_to_the_worker_of_their_queue() {
    let (database, done) = (Database::new(), Log::default());
    let [old, new] = [(); 2].map(|()| database.program());
    let (worker, queue) = (old.worker(&done).await, old.queue().await);
    let mut ids = Vec::new();
    for number in 0..3 {
        let stored = SubmitOptions::default().stored();
        ids.push(queue.submit_with(&Job { number }, stored).await.unwrap());
        sleep(SECOND).await;
    }
    worker.stop(SECOND).await;
    let _worker = new.worker(&done).await;
    assert!(Tasks::new(&new.store).on(&new.transport).get(&ids[0]).await.unwrap().is_some());
    sleep(100 * SECOND).await;
    assert_eq!(done.items(), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_move_until_the_old_name_is_used_again() {
    let database = Database::new();
    let [first, second, third] = [(); 3].map(|()| database.program());
    for (program, name) in [(&first, "first"), (&second, "second")] {
        let (reply, server) = program.pay(name).await;
        assert_eq!(reply, "first");
        server.stop(SECOND).await;
    }
    let (reply, _server) = third.pay("third").await;
    assert_eq!(reply, "first");

    let _returned = first.pay("returned").await;
    let successor = database.store.item("postrider.successor", first.tenant().as_str()).await;
    assert_eq!(successor.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn schedules_and_parked_tasks_that_stay_degrade_the_health() {
    let database = Database::new();
    let (old, new) = (database.program().with(Defaults::new().tenant("a b")), database.program());
    let parts = (old.scheduler("report").await, old.worker(&Log::default()).await);
    for number in 0..20 {
        old.queue().await.submit(&Job { number }).await.unwrap();
    }
    let service = Service::new("shop", &new.transport).store(&new.store).start().await.unwrap();
    sleep(100 * SECOND).await;
    assert_eq!(service.monitor().health().problems, []);

    old.crash(parts);
    sleep(150 * SECOND).await;
    let health = service.monitor().health();
    let [problem] = &health.problems[..] else { panic!("{health:?}") };
    assert_eq!((problem.severity, problem.kind), (Severity::Degraded, ProblemKind::Schedule));
    assert!(health.is_ready());
    let command = format!("`postrider tenants reassign 'a b' {}`", new.tenant());
    for part in ["1 schedule and 16 parked tasks wait for tenant 'a b'", &command] {
        assert!(problem.message.contains(part), "{problem:?}");
    }
}

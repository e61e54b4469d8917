//! Instances of the last release and of this version on the same queues and the same store.

use std::{env, ops::Range, sync::Arc, time::Duration};

use postrider::{
    Store, StoredStatus, Tasks, Transport, core::Env, store::Tenants, work_queue::TaskQuery,
};
use postrider_compat_jobs::instance::{
    Command::{Start, StartScheduler, Stop, StopScheduler, Submit, Unblock},
    LIMIT,
    Queue::{self, Batches, Postponing, Rate, Slots, Ticks},
    Run,
    Version::{self, Released, Today},
};
use tokio::time::{sleep, timeout};

use crate::{instances::Instance, support::SECOND, virtual_host::VirtualHost};

/// `first` creates the tables and queues, and leaves work to `second`.
struct Pair {
    first: Instance,
    second: Instance,
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
}

async fn until(what: &str, is_true: impl AsyncFn() -> bool) {
    let poll = async {
        while !is_true().await {
            sleep(Duration::from_millis(25)).await;
        }
    };
    assert!(timeout(120 * SECOND, poll).await.is_ok(), "timed out waiting until {what}");
}

impl Pair {
    /// Returns what both have completed, in the order of the numbers.
    fn runs(&self, queue: Queue) -> Vec<Run> {
        let mut runs = [self.first.runs(queue), self.second.runs(queue)].concat();
        runs.sort_by_key(|run| run.number);
        runs
    }

    /// Waits for the jobs of a queue, and checks that each was completed once.
    async fn completed(&self, queue: Queue, numbers: Range<i64>) -> Vec<Run> {
        until(&format!("the jobs {numbers:?} of {queue:?} are completed"), async || {
            let runs = self.runs(queue);
            numbers.clone().all(|number| runs.iter().any(|run| run.number == number))
        })
        .await;
        let mut runs = self.runs(queue);
        runs.retain(|run| numbers.contains(&run.number));
        assert!(runs.iter().map(|run| run.number).eq(numbers), "{runs:#?}");
        runs
    }

    async fn stop_first(&self, queue: Queue) {
        self.first.send(Stop(queue)).await;
        let info = async || self.transport.queue_info(&queue.name()).await.unwrap().unwrap();
        until("the worker takes no more jobs", async || info().await.consumers == 0).await;
    }

    /// Waits until `count` jobs are parked. The second instance must not start the one with this number.
    async fn parked(&self, count: u64, queue: Queue, number: i64) {
        until("the job is parked", async || {
            assert!(!self.second.has_started(queue, number), "the limit {queue:?} was exceeded");
            let tenants = Tenants::new(&self.store).list().await.unwrap();
            tenants.iter().map(|tenant| tenant.parked_tasks).sum::<u64>() == count
        })
        .await;
    }

    /// Lets both submit jobs from the number `start` on, until each has completed a job of the other.
    async fn share(&self, queue: Queue, start: i64) -> Vec<Run> {
        let (mut runs, mut end) = (Vec::new(), start);
        let has_helped = |runs: &[Run], version| {
            runs.iter().any(|run| run.handler == version && run.submitter != version)
        };
        while !(has_helped(&runs, Released) && has_helped(&runs, Today)) {
            assert!(end < 1_000, "only one version handles the jobs of {queue:?}");
            for instance in [&self.first, &self.second] {
                for _ in 0..4 {
                    instance.send(Submit(queue, end)).await;
                    end += 1;
                }
            }
            runs = self.completed(queue, start..end).await;
        }
        runs
    }

    async fn second_finishes_a_postponed_job(&self) {
        self.first.send(Start(Postponing)).await;
        self.first.send(Submit(Postponing, 0)).await;
        until("the job is postponed", async || self.first.has_started(Postponing, 0)).await;
        self.stop_first(Postponing).await;
        self.second.send(Start(Postponing)).await;
        let run = self.completed(Postponing, 0..1).await[0];
        assert_eq!((run.handler, run.attempt), (self.second.version, 1));
    }

    async fn second_respects_the_slots_and_finishes_the_parked_jobs(&self) {
        self.first.send(Start(Slots)).await;
        for number in 0..2 {
            self.first.send(Submit(Slots, number)).await;
            until("the job has a slot", async || self.first.has_started(Slots, number)).await;
        }
        self.first.send(Submit(Slots, 2)).await;
        self.parked(1, Slots, 2).await;
        // It keeps its slots while it stops. RabbitMQ counts its consumer until then.
        self.first.send(Stop(Slots)).await;
        self.second.send(Start(Slots)).await;
        self.second.send(Submit(Slots, 3)).await;
        self.parked(2, Slots, 2).await;

        self.first.send(Unblock).await;
        let handlers = self.completed(Slots, 0..4).await.into_iter().map(|run| run.handler);
        let (first, second) = (self.first.version, self.second.version);
        assert_eq!(handlers.collect::<Vec<_>>(), [first, first, second, second]);
    }

    async fn both_compete_for_the_slots(&self) {
        self.first.send(Start(Slots)).await;
        self.share(Slots, 4).await;
        let runs = self.runs(Slots);
        for run in &runs {
            let at_once = runs.iter().filter(|it| (it.start..it.end).contains(&run.start));
            assert!(at_once.count() <= LIMIT as usize, "{runs:#?}");
        }
    }

    async fn both_handle_batches(&self) {
        self.first.send(Start(Batches)).await;
        self.second.send(Start(Batches)).await;
        for run in self.share(Batches, 0).await {
            assert_eq!(i64::from(run.attempt), 1 + run.number % 2, "{run:?}");
        }
    }

    async fn each_tick_runs_once(&self) {
        let ticks_of = |instance: &Instance| {
            self.runs(Ticks).iter().filter(|run| run.submitter == instance.version).count()
        };
        self.first.send(Start(Ticks)).await;
        self.second.send(Start(Ticks)).await;
        self.first.send(StartScheduler).await;
        until("the first has committed a tick", async || ticks_of(&self.first) > 0).await;
        self.second.send(StartScheduler).await;
        let alone = self.runs(Ticks).len();
        until("both have competed for ticks", async || self.runs(Ticks).len() >= alone + 4).await;
        self.first.send(StopScheduler).await;
        let together = ticks_of(&self.second);
        until("the second has taken over", async || ticks_of(&self.second) > together).await;
        // The scheduler still runs, because its relay may have to publish an earlier tick.
        let runs = self.runs(Ticks);
        self.completed(Ticks, runs[0].number..runs[runs.len() - 1].number + 1).await;
        self.second.send(StopScheduler).await;
    }

    /// Stored by one version, and finished by either.
    async fn all_stored_tasks_are_done(&self) {
        let (tasks, query) = (Tasks::new(&self.store), TaskQuery::default().with_max(10_000));
        until("the store shows all tasks as done", async || {
            let listed = tasks.list(&query).await.unwrap().tasks;
            !listed.is_empty() && listed.iter().all(|task| task.status == StoredStatus::Done)
        })
        .await;
    }

    async fn starts_of_both_count_for_the_rate(&self) {
        self.first.send(Start(Rate)).await;
        self.first.send(Submit(Rate, 0)).await;
        self.completed(Rate, 0..1).await;
        self.stop_first(Rate).await;
        self.second.send(Start(Rate)).await;
        self.first.send(Submit(Rate, 1)).await;
        self.completed(Rate, 0..2).await;
        self.first.send(Submit(Rate, 2)).await;
        self.parked(1, Rate, 2).await;
    }
}

async fn share_jobs([first, second]: [Version; 2], broker: &str, store: &str) {
    let pair = Pair {
        first: Instance::start(first, broker, store).await,
        second: Instance::start(second, broker, store).await,
        transport: postrider::connect(broker).await.unwrap(),
        store: postrider::store(store).await.unwrap(),
    };
    pair.second.send(Unblock).await;
    pair.second_finishes_a_postponed_job().await;
    pair.second_respects_the_slots_and_finishes_the_parked_jobs().await;
    pair.both_compete_for_the_slots().await;
    pair.both_handle_batches().await;
    pair.each_tick_runs_once().await;
    pair.all_stored_tasks_are_done().await;
    // Last, because it leaves a parked task.
    pair.starts_of_both_count_for_the_rate().await;
    tokio::join!(pair.first.stop(), pair.second.stop());
    pair.transport.close(10 * SECOND).await.unwrap();
}

async fn on_rabbitmq(scheme: &'static str, versions: [Version; 2]) {
    let (host, folder) = (VirtualHost::new("", scheme), tempfile::tempdir().unwrap());
    let store = format!("sqlite:{}", folder.path().join("store.db").display());
    share_jobs(versions, &host.url(), &store).await;
}

/// One database is the broker and the store.
async fn on_postgres(versions: [Version; 2]) {
    let server = env::var("POSTRIDER_POSTGRES_URL").expect("the exports of scripts/brokers");
    let (client, connection) =
        tokio_postgres::connect(&server, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let name = format!("test_{}", Env::system().new_id().simple());
    client.batch_execute(&format!("create database {name}")).await.unwrap();
    let url = format!("{}/{name}", server.rsplit_once('/').unwrap().0);
    share_jobs(versions, &url, &url).await;
    client.batch_execute(&format!("drop database {name} with (force)")).await.unwrap();
}

/// One file is the broker and the store.
async fn on_sqlite(versions: [Version; 2]) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    share_jobs(versions, &url, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_the_release_over_amqp091() {
    on_rabbitmq("amqp", [Released, Today]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_joins_over_amqp091() {
    on_rabbitmq("amqp", [Today, Released]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_the_release_over_amqp10() {
    on_rabbitmq("amqp10", [Released, Today]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_joins_over_amqp10() {
    on_rabbitmq("amqp10", [Today, Released]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_the_release_on_postgres() {
    on_postgres([Released, Today]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_joins_on_postgres() {
    on_postgres([Today, Released]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_the_release_on_sqlite() {
    on_sqlite([Released, Today]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_joins_on_sqlite() {
    on_sqlite([Today, Released]).await;
}

/// Without the ending `_on_nats`, these tests do not take turns with those above, and are part of each run.
mod tag_nats {
    use postrider_testkit::nats::Server;

    use super::{Released, Today, Version, share_jobs};

    async fn on_nats(versions: [Version; 2]) {
        let (server, folder) = (Server::start("").await, tempfile::tempdir().unwrap());
        let store = format!("sqlite:{}", folder.path().join("store.db").display());
        share_jobs(versions, &server.url(), &store).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn joins_the_release() {
        on_nats([Released, Today]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_release_joins() {
        on_nats([Today, Released]).await;
    }
}

//! Runs an instance with a wrong clock, and rolls back to a deploy without limits. No work may then stop
//! [in silence](crate::jobs::silence).

use std::{env, sync::Arc, time::Duration};

use postrider::{
    Store, StoredStatus, SubmitOptions, Tasks, Transport, WorkQueue, message::MessageId,
    work_queue::ParkedTasks,
};
use postrider_testkit::wait::eventually_async;
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use crate::common::{Protocol, VirtualHost, with_database};
use crate::jobs::{
    MAX_WAIT,
    processes::{kill, start, this_program, until_ready},
    service::{Deployment, Order, Orders},
    silence::{Expected, Observer},
};

/// The variable of child processes with their [`Deployment`] as JSON.
const DEPLOYMENT: &str = "POSTRIDER_JOBS_DEPLOYMENT";

pub(crate) fn of_this_process() -> Option<Deployment> {
    env::var(DEPLOYMENT).ok().map(|json| serde_json::from_str(&json).expect("a deployment"))
}

pub(crate) async fn run_all(protocol: Protocol) {
    tokio::join!(Site::with(protocol, wrong_clock), Site::with(protocol, rollback));
}

async fn wrong_clock(site: &Site) {
    let mut wrong = site.deploy(Orders::Paced, Some("+1d")).await;
    let orders = site.submit(100).await;
    sleep(Duration::from_secs(2)).await;
    kill(&mut wrong).await;
    let _right = site.deploy(Orders::Paced, None).await;
    site.observer.check("a clock that was a day ahead", Expected::Ended).await;
    site.assert_done(&orders).await;
}

async fn rollback(site: &Site) {
    let mut limited = site.deploy(Orders::Parked, None).await;
    let (orders, parked) = (site.submit(300).await, ParkedTasks::new(&site.store));
    let queues = async || parked.queues().await.expect("parked tasks");
    eventually_async(queues, |queues| queues.iter().any(|it| it.count == 299)).await;
    kill(&mut limited).await;
    let mut earlier = site.deploy(Orders::WithoutStore, None).await;
    site.observer.check("a rollback", Expected::EndedOrNamed).await;
    kill(&mut earlier).await;
    let _repaired = site.deploy(Orders::Paced, None).await;
    site.observer.check("the deploy after a rollback", Expected::Ended).await;
    site.assert_done(&orders).await;
}

/// A broker and a store of their own.
struct Site {
    urls: (String, String),
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    observer: Observer,
}

impl Site {
    async fn with(protocol: Protocol, incident: impl AsyncFnOnce(&Self)) {
        let host = VirtualHost::new(protocol).await;
        Box::pin(with_database(async |database| {
            let transport = postrider::connect(&host.program_url()).await.expect("a connection");
            let store = postrider::store(&database).await.expect("a store");
            let observer = Observer::new(&transport, &store);
            let site = Self { urls: (host.program_url(), database), transport, store, observer };
            incident(&site).await;
            site.transport.close(MAX_WAIT).await.expect("closing");
        }))
        .await;
        host.remove().await;
    }

    /// `shift` is the error of its clock, as `faketime` reads it.
    async fn deploy(&self, orders: Orders, shift: Option<&str>) -> Child {
        let (broker, store) = self.urls.clone();
        let json = serde_json::to_string(&Deployment { broker, store, orders }).expect("JSON");
        let mut command = this_program();
        if let Some(shift) = shift {
            command.envs([
                ("LD_PRELOAD", faketime_library().await.trim()),
                ("FAKETIME", shift),
                ("DONT_FAKE_MONOTONIC", "1"),
            ]);
        }
        let mut process = start(command.env(DEPLOYMENT, json));
        until_ready(&mut process).await;
        process
    }

    /// The submitter then ends, so that only the instances can notice a loss.
    async fn submit(&self, count: u32) -> Vec<MessageId> {
        let queue = WorkQueue::builder(&self.transport)
            .store(&self.store)
            .connect()
            .await
            .expect("a work queue");
        let orders: Vec<_> = (0..count).map(Order).collect();
        queue
            .submit_all_with(&orders, SubmitOptions::default().stored())
            .await
            .expect("a submission")
    }

    async fn assert_done(&self, ids: &[MessageId]) {
        for id in ids {
            let task = Tasks::new(&self.store).get(id).await.expect("a store").expect("a record");
            assert_eq!(task.status, StoredStatus::Done, "{task:?}");
        }
    }
}

/// The program `faketime` would stay between the campaign and the instance that it kills.
async fn faketime_library() -> String {
    let asked =
        Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output().await;
    String::from_utf8(asked.expect("`faketime` is installed").stdout).expect("a path")
}

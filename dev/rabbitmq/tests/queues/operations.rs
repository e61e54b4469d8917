//! Surveys and pauses with limited permissions, and with a provisioned topology.

use std::{sync::Arc, time::Duration};

use postrider::{Service, Task, Transport, WorkQueue, Worker, operations::Fleet};
use serde::{Deserialize, Serialize};

use crate::{support::until, virtual_host::on_both};

#[derive(Serialize, Deserialize)]
struct Job;

impl Task for Job {
    const TYPE: &'static str = "job";
}

fn service(name: &str, transport: &Arc<dyn Transport>) -> Service {
    Service::new(name, transport).worker(Worker::new("job").on(|_: Job, _| async { Ok(()) }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_works_without_access_to_operations_and_is_paused_when_provisioned() {
    on_both(async |host| {
        let administrator = host.connect().await;
        let user = host.connect_with_access("^(job|dead_letter_)").await;
        let limited = service("limited", &user).start().await.unwrap();
        WorkQueue::new(&administrator).await.unwrap().submit(&Job).await.unwrap();
        until(async || limited.monitor().health().parts[0].stats.acked == 1).await;
        let fleet = Fleet::new(&administrator).timeout(Duration::from_secs(15));
        assert_eq!(fleet.survey().await.unwrap().services, []);
        let health = limited.monitor().health();
        assert!(health.is_ready() && health.problems.is_empty(), "{health:?}");
        limited.stop().await;

        let url = format!("{}?topology=provisioned", host.url());
        let provisioned = postrider::connect(&url).await.unwrap();
        let _running = service("mail", &provisioned).start().await.unwrap();
        let answers = async || {
            let overview = fleet.survey().await.unwrap();
            overview.service("mail").is_some_and(|mail| mail.instances.len() == 1)
        };
        until(answers).await;
        assert_eq!(fleet.pause("mail", "job").await.unwrap().confirmed, 1);
    })
    .await;
}

//! The workflows of the simulation on each broker, while their instances are killed.

#[path = "../simulation/sagas/client.rs"]
mod client;
#[path = "../simulation/sagas/service.rs"]
mod service;

use std::{env, future::pending, process::Stdio, time::Duration};

use postrider::{Postrider, core::Env};
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::common::{Protocol, VirtualHost, with_database};

/// The variable of child processes with the URLs of their broker and store.
const URLS: &str = "POSTRIDER_SAGA_URLS";
const TEST: &str = "sagas::tag_campaign::workflows_survive_kills";
const KILLS: usize = 6;

async fn connect(urls: &str) -> Postrider {
    let (broker, store) = urls.split_once(' ').expect("two URLs");
    Postrider::connect_with_store(broker, store).await.expect("a client")
}

fn service(post: &Postrider) -> postrider::app::ServiceBuilder {
    service::service(post).sagas(|sagas| sagas.lease(Duration::from_secs(5)))
}

fn start(urls: &str) -> Child {
    let mut command = Command::new(env::current_exe().expect("this program"));
    command.args(["--exact", TEST]).env(URLS, urls).stdout(Stdio::null());
    command.kill_on_drop(true).spawn().expect("a process")
}

async fn run(protocol: Protocol, store: String) {
    let host = VirtualHost::new(protocol).await;
    let urls = format!("{} {store}", host.program_url());
    // An event is lost to a subscription that has never run.
    service(&connect(&urls).await).start().await.expect("a service").stop().await;
    let (post, mut instances) = (connect(&urls).await, [start(&urls), start(&urls)]);
    let killing = async {
        for kill in 0..KILLS {
            sleep(Duration::from_secs(1).mul_f64(1.0 + Env::system().random_unit())).await;
            let instance = &mut instances[kill % 2];
            assert_eq!(instance.try_wait().expect("its status"), None, "an instance has ended");
            instance.kill().await.expect("SIGKILL");
            *instance = start(&urls);
        }
    };
    let running = timeout(Duration::from_secs(240), client::run_all(&post, 50));
    assert!(tokio::join!(running, killing).0.is_ok(), "{protocol:?}: a workflow has not ended");
    drop(instances);
    host.remove().await;
}

mod tag_campaign {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn workflows_survive_kills() {
        if let Ok(urls) = env::var(URLS) {
            let _service = service(&connect(&urls).await).start().await.expect("a service");
            return pending().await;
        }
        let folder = tempfile::tempdir().expect("a folder");
        let on_postgres =
            |protocol| Box::pin(with_database(async move |store| run(protocol, store).await));
        tokio::join!(
            Box::pin(run(
                Protocol::Amqp091,
                format!("sqlite:{}", folder.path().join("sagas.db").display())
            )),
            on_postgres(Protocol::Amqp10),
            on_postgres(Protocol::Nats),
            on_postgres(Protocol::Postgres),
        );
    }
}

//! The generated sagas of the simulation on real databases. Their timing decides races in other ways.

#[allow(unused_imports, dead_code, reason = "some items serve only the simulation")]
#[path = "../simulation/generated/mod.rs"]
mod generated;

use std::{
    future::{pending, ready},
    sync::Arc,
};

use postrider::{Postrider, core::Env};

use self::generated::{Faults, Plan, Service, World};
use crate::common::{Protocol, VirtualHost, with_database};

const SAGAS: usize = 40;

async fn run(broker: &str, store: &str) {
    let connect = async || Postrider::connect_with_store(broker, store).await.expect("a client");
    let (post, seed) = (connect().await, Env::system().random());
    println!("seed {seed} on {broker} and {store}");
    let plan = || Plan::new(seed, SAGAS, true);
    let world = World::new(plan(), post.store().expect("a store"));
    for service in [Service::Parents, Service::Others] {
        // An event is lost to a subscription that has never run.
        let first = generated::service(&world, service, &connect().await).start().await;
        first.expect("a service").stop().await;
    }
    let world = World::new(plan(), post.store().expect("a store"));
    let supervise = |it| {
        Box::pin(generated::supervise(
            Arc::clone(&world),
            it,
            || async { (connect().await, ()) },
            pending(),
        ))
    };
    let remote = connect().await;
    tokio::select! {
        () = Box::pin(generated::run(&world, &post, &remote, ready(Faults::default()))) => {}
        _ = async { tokio::join!(supervise(Service::Parents), supervise(Service::Others)) } => {}
    }
}

mod tag_campaign {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn outcomes_are_true_on_sqlite() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = format!("sqlite:{}", folder.path().join("sagas.db").display());
        run(&file, &file).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn outcomes_are_true_on_postgres() {
        with_database(async |url| Box::pin(run(&url, &url)).await).await;
    }

    /// RabbitMQ does not count the events that a consumer holds.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn outcomes_are_true_on_rabbitmq() {
        let host = VirtualHost::new(Protocol::Amqp091).await;
        let broker = host.program_url();
        with_database(async move |store| Box::pin(run(&broker, &store)).await).await;
        host.remove().await;
    }
}

//! The catalog, the streams and the delayed messages of NATS.

mod dump;
mod messages;
mod topology;

use std::sync::Arc;

use postrider::{
    core::{ConsumerOptions, Env, Queue, Topology},
    nats::{Nats, Options},
};
use postrider_compat_jobs::{
    broker,
    support::{TIMEOUT, wait_until},
};

pub use self::dump::{Dump, Line};

/// Fills an empty server, and returns its streams as they are while a client runs.
///
/// # Panics
///
/// If an operation fails.
pub async fn write(url: &str) -> Dump {
    let options = Options::default().with_env(Env::simulated(1));
    broker::fill(Arc::new(Nats::connect_with(url, options).await.unwrap())).await;

    let transport = postrider::connect(url).await.unwrap();
    topology::write(&transport).await;
    messages::write(&transport).await;
    transport.close(TIMEOUT).await.unwrap();

    // On the server that loads the dump, this client has crashed.
    let transport = postrider::connect(url).await.unwrap();
    transport.declare(&replies()).await.unwrap();
    let _consumer = transport.consumer("limited", ConsumerOptions::default()).await.unwrap();
    let dump = Dump::of(url).await;
    transport.close(TIMEOUT).await.unwrap();
    dump
}

fn replies() -> Topology {
    Topology::new().queue(Queue::exclusive("replies"))
}

/// Checks everything in a [loaded](Dump::load) result of [`write()`], and finishes the waiting work.
///
/// # Panics
///
/// If data is missing or has another meaning.
pub async fn resume(url: &str) {
    broker::resume(postrider::connect(url).await.unwrap()).await;

    let transport = postrider::connect(url).await.unwrap();
    topology::check(&transport).await;
    messages::resume(&transport).await;
    // The queue is locked until a client has removed the records of the crashed one.
    let is_free = async || transport.declare(&replies()).await.is_ok();
    wait_until("the exclusive queue is free", is_free).await;
    transport.close(TIMEOUT).await.unwrap();
}

//! Exchanges Protobuf with a Python program that uses Google's package.

use postrider::{
    Event, EventBus, Request, RpcClient, RpcServer, Service, Subscription, Task, WorkQueue, Worker,
    codec::Protobuf, encoded,
};
use serde::{Deserialize, Serialize};
use tokio::{process::Command, sync::mpsc, time::timeout};

use crate::common::{Protocol, TIMEOUT, VirtualHost, system, variable, wait_until_ready};

#[derive(PartialEq, prost::Message)]
struct Parcel {
    #[prost(sint64, tag = "1")]
    grams: i64,
    #[prost(string, repeated, tag = "2")]
    route: Vec<String>,
}
encoded!(Protobuf: Parcel);

#[derive(Serialize, Deserialize)]
struct Returned(Parcel);

macro_rules! message {
    ($type:ty, $name:literal) => {
        impl Event for $type {
            const TYPE: &'static str = $name;
        }
        impl Task for $type {
            const TYPE: &'static str = $name;
        }
        impl Request for $type {
            const METHOD: &'static str = $name;
            type Reply = Parcel;
        }
    };
}
message!(Parcel, "parcel");
message!(Returned, "returned");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchanges_protobuf_with_python_over_amqp091() {
    exchange(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchanges_protobuf_with_python_over_amqp10() {
    exchange(Protocol::Amqp10).await;
}

async fn exchange(protocol: Protocol) {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let transport = postrider::connect(&host.url_for(protocol, host.name())).await.unwrap();
    let (bus, (sender, mut returned)) =
        (EventBus::new(&transport).await.unwrap(), mpsc::unbounded_channel());
    let receive =
        move |Returned(parcel), _| std::future::ready(sender.send(parcel).map_err(Into::into));
    let service = Service::new("rust", &transport)
        .subscription(&bus, Subscription::durable("rust", "parcels").on(receive.clone()))
        .worker(Worker::new("returned").on(receive))
        .rpc(RpcServer::new("rust").method(async |Returned(mut parcel), _| {
            parcel.route.push("Zürich".into());
            Ok(parcel)
        }));
    let service = service.start().await.unwrap();
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg(system("protobuf_peer.py")).env("AMQP_URL", host.program_url());
    let mut python = wait_until_ready(&mut python).await;

    let (queue, client) =
        (WorkQueue::new(&transport).await.unwrap(), RpcClient::new(&transport).await.unwrap());
    // With 0, the body is empty.
    for grams in [i64::MIN, 0] {
        let via = |route: &[&str]| Parcel {
            grams,
            route: route.iter().copied().map(Into::into).collect(),
        };
        bus.publish(&via(&[])).await.unwrap();
        assert_eq!(timeout(TIMEOUT, returned.recv()).await.unwrap(), Some(via(&["events"])));
        queue.submit(&via(&[])).await.unwrap();
        assert_eq!(timeout(TIMEOUT, returned.recv()).await.unwrap(), Some(via(&["parcel"])));
        assert_eq!(
            client.call("python", &via(&[])).await.unwrap(),
            via(&["rpc_python", "Zürich", "replies"])
        );
    }
    python.kill().await.unwrap();
    service.stop().await;
    host.remove().await;
}

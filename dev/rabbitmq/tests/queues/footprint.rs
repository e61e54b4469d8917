//! What services need of the limits of a broker.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt, future::ready, stream};
use postrider::{
    Defaults, Event, EventBus, Naming, Request, RpcClient, RpcServer, Service, Subscription, Task,
    Transport, Worker,
    core::{Address, ConnectionState, TransportEvent},
    message::NameTemplate,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    support::{SECOND, delayed, publish, until},
    virtual_host::{VirtualHost, on_both},
};

/// Those of `postrider status`.
const COMMON_QUEUES: usize = 2;

/// The broker's own, and that of `postrider status`.
const COMMON_EXCHANGES: usize = 8;

#[derive(Serialize, Deserialize)]
struct Order;

impl Task for Order {
    const TYPE: &'static str = "order";
}

impl Event for Order {
    const TYPE: &'static str = "order.placed";
}

impl Request for Order {
    const METHOD: &'static str = "order";
    type Reply = ();
}

/// The service of the guide: a worker, a subscription and an RPC server.
async fn service(transport: &Arc<dyn Transport>, name: &str) -> Service {
    let naming = Naming::default()
        .with_template(NameTemplate::TaskQueue, format!("{name}.{{queue}}"))
        .with_template(NameTemplate::TaskExchange, format!("{name}.{{queue}}.control"));
    let transport = &Defaults::new().naming(naming).on(transport);
    let (bus, handle) = (EventBus::new(transport).await.unwrap(), |_: Order, _| async { Ok(()) });
    Service::new(name, transport)
        .worker(Worker::new("order").on(handle))
        .subscription(&bus, Subscription::durable(name, "events").on(handle))
        .rpc(RpcServer::new(name).method(handle))
}

fn leases(host: &VirtualHost) -> BTreeSet<String> {
    let anchors = host.list("bindings").into_iter().filter(|it| it["source"] == it["routing_key"]);
    let anchored: BTreeSet<_> = anchors.map(|it| it["destination"].to_string()).collect();
    let queues = host.list("queues").into_iter().filter(|it| it["type"] == "quorum");
    queues.map(|it| it["name"].to_string()).filter(|it| anchored.contains(it)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_has_the_footprint_of_its_plan_and_the_guide_also_after_a_reconnect() {
    on_both(async |host| {
        let transport = host.connect().await;
        let service = service(&transport, "shop").await;
        let planned = service.plan().unwrap().footprint();
        let guide = include_str!("../../../../docs/rabbitmq_production.md");
        assert!(guide.contains(&planned.to_string()), "{planned}");
        let _running = service.start().await.unwrap();
        let is_as_planned = async || {
            host.list("queues").len() == COMMON_QUEUES + planned.queues + planned.instance_queues
                && host.list("exchanges").len()
                    == COMMON_EXCHANGES + planned.exchanges + planned.instance_exchanges
                && (planned.instance_channels - 2..=planned.instance_channels)
                    .contains(&host.channels())
                && leases(host).len() == 1
        };
        until(is_as_planned).await;

        // On a busy machine, a reconnect can take too long to keep the lease.
        until(async || {
            let before = leases(host);
            let mut restored = transport
                .events()
                .filter(|it| ready(matches!(it, TransportEvent::Restored { .. })));
            // The management API lists a connection later than its channels.
            while timeout(SECOND, restored.next()).await.is_err() {
                if transport.health().state == ConnectionState::Connected {
                    host.close_connections();
                }
            }
            until(is_as_planned).await;
            leases(host) == before
        })
        .await;
        let client = RpcClient::new(&host.connect().await).await.unwrap();
        client.call("shop", &Order).await.unwrap();
    })
    .await;
}

mod tag_slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn twenty_services_with_four_instances_fit_into_400_queues() {
        for scheme in ["amqp", "amqp10"] {
            let host = VirtualHost::new("", scheme);
            host.set_limit("max-queues", 400);
            let start = async |number| {
                let (transport, name) = (host.connect().await, format!("service{}", number % 20));
                let running = service(&transport, &name).await.start().await.unwrap();
                // As their retries would, these pass all levels up to 16 seconds.
                let retry =
                    |queue| delayed(Address::queue(format!("{name}.{queue}")), SECOND * 255 / 8);
                publish(&transport, ["order", "events"].map(retry).into()).await.unwrap();
                running
            };
            let fleet: Vec<_> = stream::iter(0..80).then(start).collect().await;
            until(async || leases(&host).len() == fleet.len() && host.channels() <= 800).await;
            let [queues, exchanges] = ["queues", "exchanges"].map(|it| host.list(it).len());
            println!(
                "{scheme}: {queues} queues, {exchanges} exchanges, {} channels",
                host.channels()
            );
            assert!(exchanges <= 400 && fleet.iter().all(|it| it.monitor().health().is_ready()));
        }
    }
}

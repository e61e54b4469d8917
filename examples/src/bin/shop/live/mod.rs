//! `--console`: takes orders at a steady pace until Ctrl-C, and shows the shop in the web console.

mod incidents;
mod loyalty;

use std::{error::Error, net::SocketAddr, sync::Arc, time::Duration};

use postrider::{CallOptions, Defaults, HandlerError, RpcClient, Store, Transport, WorkQueue};
use postrider_console::Console;
use postrider_examples::{BrokerArgs, input::Input};
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

use self::incidents::Incidents;
use crate::{
    create_orders, new_run_id,
    services::{
        Service,
        messages::{GenerateReport, day_id},
    },
};

const ORDERS_PER_SECOND: f64 = 12.0;

/// While a service is paused, further customers wait.
const MAX_OPEN_ORDERS: usize = 500;

pub(crate) async fn run(
    address: SocketAddr,
    broker: &BrokerArgs,
    store: &Arc<dyn Store>,
    input: Input,
) -> Result<(), Box<dyn Error>> {
    // Each service has its own connection, by which the map knows the sender of a message.
    let connect = async || {
        let transport = broker.transport().await?;
        Ok::<_, postrider::Error>(
            Defaults::of(&transport).with(Incidents::default()).on(&transport),
        )
    };
    let console = Console::new().transport(&broker.transport().await?).store(store).bind(address);
    let console = console.start().await?;
    let mut services = vec![loyalty::service(&connect().await?, store).await?.start().await?];
    for service in Service::ALL {
        services.push(service.host(&connect().await?, store).await?.start().await?);
    }
    let (transport, link) = (broker.transport().await?, console.link());
    let customers = transport.clone();
    let storefront = postrider::Service::new("storefront", &transport);
    let storefront = storefront.background("customers", |stopped| async move {
        tokio::select! {
            result = place_orders(&customers, &input) => result,
            () = stopped => Ok(()),
        }
    });
    services.push(storefront.start().await?);

    println!("The shop runs until Ctrl-C. Its console is at {link}");
    tokio::signal::ctrl_c().await?;
    console.stop().await;
    for service in services.into_iter().rev() {
        service.stop().await;
    }
    Ok(())
}

/// Starts again after the last order. The console shows the failures.
async fn place_orders(transport: &Arc<dyn Transport>, input: &Input) -> Result<(), HandlerError> {
    let (client, queue) = (RpcClient::new(transport).await?, WorkQueue::new(transport).await?);
    let (env, open_orders) = (transport.env(), Arc::new(Semaphore::new(MAX_OPEN_ORDERS)));
    let (started, mut reports) = (env.now(), JoinSet::new());
    loop {
        let run_id = new_run_id(env);
        for day in create_orders(input, &run_id).chunk_by(|a, b| a.day == b.day) {
            let mut orders = JoinSet::new();
            for order in day {
                let rush = 1.0 + 0.5 * ((env.now() - started).as_secs_f64() / 8.0).sin();
                sleep(Duration::from_secs_f64(1.0 / (ORDERS_PER_SECOND * rush))).await;
                let (client, permit) = (client.clone(), open_orders.clone().acquire_owned().await?);
                let order = order.clone();
                orders.spawn(async move {
                    let _permit = permit;
                    let options = CallOptions::default().idempotent(true);
                    let _: Result<(), _> =
                        client.call_named("checkout", "take_order", &order, options).await;
                });
            }
            let report = GenerateReport { day_id: day_id(&run_id, day[0].day) };
            let queue = queue.clone();
            reports.spawn(async move {
                orders.join_all().await;
                queue.submit(&report).await.map(drop)
            });
            while reports.try_join_next().is_some() {}
        }
    }
}

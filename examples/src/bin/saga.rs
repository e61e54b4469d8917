//! Saga: takes an order in four services, or undoes all of it.
//!
//! `cargo run -p postrider-examples --bin saga`

use std::{error::Error, sync::Arc, time::Duration};

use clap::Parser;
use postrider::{Context, HandlerError, RpcServer, Running, Saga, Sagas, Store, Transport};
use postrider_examples::BrokerArgs;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

/// Takes an order: all of it or none.
async fn take_order(saga: Saga, order: u64) -> Result<String, HandlerError> {
    saga.call_named::<()>("orders", "create", &order).undo_named("cancel", &order).await?;
    tokio::try_join!(
        saga.call_named::<()>("inventory", "reserve", &order).undo_named("release", &order),
        saga.call_named::<()>("payments", "charge", &order).undo_named("refund", &order),
    )?;
    let saga = saga.pivot(); // From here on, calls are retried until they succeed.
    saga.call_named::<()>("shipping", "ship", &order).await;
    Ok(format!("order {order} was shipped"))
}

/// Starts a service that prints its requests. It recognises repeated ones with the help of the store.
async fn start_service(
    name: &'static str,
    methods: &[&'static str],
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Running> {
    let mut server = RpcServer::new(name).idempotent_with(store);
    for method in methods.iter().copied() {
        server = server.method_named(method, move |order: u64, _: Context| async move {
            println!("{name}: {method} {order}");
            if (method, order) == ("charge", 8) {
                return Err(HandlerError::rejected("NO_MONEY", "the card was declined"));
            }
            Ok(())
        });
    }
    server.start(transport).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let transport = broker.transport().await?;
    // With `sqlite:shop.db`, unfinished orders would continue after a restart.
    let store = postrider::store("memory:").await?;
    let _services = [
        start_service("orders", &["create", "cancel"], &transport, &store).await?,
        start_service("inventory", &["reserve", "release"], &transport, &store).await?,
        start_service("payments", &["charge", "refund"], &transport, &store).await?,
        start_service("shipping", &["ship"], &transport, &store).await?,
    ];

    let sagas = Sagas::new(&transport, &store).on("take_order", take_order).start().await?;
    for order in [7, 8] {
        // The ID identifies the order: if this is repeated, the saga runs only once.
        match sagas.run::<String>("take_order", &format!("order-{order}"), &order).await {
            Ok(shipped) => println!("{shipped}"),
            Err(error) => println!("order {order} failed: {error}"),
        }
    }
    sagas.stop(Duration::from_secs(5)).await;
    Ok(())
}

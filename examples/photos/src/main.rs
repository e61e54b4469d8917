//! A photo service: an HTTP API, workers that create thumbnails, search and billing.

mod api;
mod billing;
mod messages;
mod search;
mod thumbnails;

use std::{error::Error, net::SocketAddr};

use clap::{Parser, ValueEnum};
use postrider_examples::{BrokerArgs, Traces};
use tokio::net::TcpListener;
use tracing_subscriber::{filter::LevelFilter, fmt, layer::SubscriberExt, util::SubscriberInitExt};

#[derive(Parser)]
struct Args {
    /// What this process runs
    #[arg(value_enum, default_values_t = Role::value_variants().to_vec())]
    roles: Vec<Role>,
    #[command(flatten)]
    broker: BrokerArgs,
    /// URL of the database
    #[arg(long, default_value = "memory:")]
    store: String,
    /// Address of the HTTP API
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Address of health checks and metrics
    #[arg(long, default_value = "127.0.0.1:0")]
    admin: SocketAddr,
}

#[derive(Clone, Copy, ValueEnum)]
enum Role {
    Api,
    Thumbnails,
    Search,
    Billing,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let traces = Traces::default();
    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(fmt::layer())
        .with(traces.layer())
        .init();
    let post = args.broker.connect_with_store(&args.store).await?;
    let mut service = post.service("photos").configure(|service| service.admin(args.admin));
    for role in args.roles {
        service = match role {
            Role::Api => {
                let http = TcpListener::bind(args.listen).await?;
                tracing::info!("API: http://{}", http.local_addr()?);
                service.http(http, api::routes(&post))
            }
            Role::Thumbnails => thumbnails::add_to(service),
            Role::Search => search::add_to(service),
            Role::Billing => billing::add_to(service),
        };
    }
    let service = service.start().await?;
    if let Some(address) = service.admin_address() {
        tracing::info!("metrics: http://{address}/metrics");
    }
    service.run_until_signal().await?;
    traces.print();
    Ok(())
}

//! Discovery and configuration: finds instances of a service and changes a setting of all of them.
//!
//! `cargo run -p postrider-examples --bin discovery`

use std::{error::Error, sync::Arc, time::Duration};

use clap::Parser;
use postrider::{
    Transport,
    config::{Config, ConfigPublisher, ConfigReport, Versioned},
    discovery::{
        Announcement, Announcer, Change, InstanceHealth, Pick, Registry, Version, VersionReq,
    },
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
}

#[derive(Serialize, Deserialize)]
struct Pricing {
    discount_percent: u8,
}

/// An instance of the service. In production, each runs in its own process.
struct Checkout {
    announcer: Announcer,
    pricing: Config<Pricing>,
}

impl Checkout {
    async fn start(
        transport: &Arc<dyn Transport>,
        region: &str,
        version: Version,
    ) -> postrider::Result<Self> {
        let pricing = Config::builder("checkout", "pricing")
            .default_value(Pricing { discount_percent: 0 })
            .check(|pricing: &Pricing| match pricing.discount_percent {
                0..=50 => Ok(()),
                percent => Err(format!("a discount of {percent}% is too high")),
            })
            .instance(region)
            .start(transport)
            .await?;
        let announcer = Announcement::new("checkout", version)
            .methods(["pay"])
            .metadata("region", region)
            .start(transport)
            .await?;
        Ok(Self { announcer, pricing })
    }

    /// Waits for a version of the pricing and returns the discount.
    async fn discount(&self, version: u64) -> Result<u8, Box<dyn Error>> {
        let mut updates = self.pricing.watch();
        let is_new = |pricing: &Arc<Versioned<Pricing>>| pricing.version >= version;
        let pricing = updates.wait_for(|pricing| pricing.as_ref().is_some_and(is_new)).await?;
        Ok(pricing.as_ref().ok_or("no pricing")?.value.discount_percent)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker } = Args::parse();
    let transport = broker.transport().await?;

    let eu = Checkout::start(&transport, "eu", Version::new(1, 4, 0)).await?;
    let us = Checkout::start(&transport, "us", Version::new(2, 0, 0)).await?;

    let registry = Registry::builder(&transport).services(["checkout"]).start().await?;
    registry.current().await?;
    println!("found {} instances", registry.instances("checkout").len());
    let version_2 = Pick::round_robin().version(VersionReq::parse("^2")?);
    let instance = registry.pick("checkout", &version_2).ok_or("no instance")?;
    println!("version {} runs in {}", instance.version, instance.metadata["region"]);

    // Publish a setting to all instances. Instances that start later receive it too.
    let publisher = ConfigPublisher::new(&transport, "checkout", "pricing").await?;
    let mut reports = publisher.reports();
    let version = publisher.publish(&Pricing { discount_percent: 10 }).await?;
    for checkout in [&eu, &us] {
        println!(
            "{}: {}% discount",
            checkout.pricing.instance(),
            checkout.discount(version).await?
        );
    }

    // Instances reject an invalid setting, keep the previous one, and report the reason.
    let invalid = publisher.publish_if(&Pricing { discount_percent: 90 }, version).await?;
    let is_rejected = |report: &ConfigReport| {
        report.rejected.as_ref().is_some_and(|rejected| rejected.version == invalid)
    };
    let reports = reports.wait_for(|reports| {
        ["eu", "us"].iter().all(|region| reports.get(*region).is_some_and(is_rejected))
    });
    for report in reports.await?.values() {
        let reason = report.rejected.as_ref().map_or("", |rejected| &rejected.reason);
        println!("{}: rejected: {reason}", report.instance);
    }
    println!("eu: still {}% discount", eu.discount(version).await?);

    // Unhealthy instances are not picked.
    let mut changes = registry.changes();
    for _existing in registry.instances("checkout") {
        changes.next().await.ok_or("the registry ended")?;
    }
    eu.announcer.set_health(InstanceHealth::Unhealthy("disk full".into()))?;
    let region = |change: &Change| change.instance().metadata["region"].clone();
    while let Some(change) = changes.next().await {
        if let Change::Changed(instance) = &change {
            let reason = instance.health.reason().unwrap_or("healthy");
            println!("{}: {reason}", region(&change));
            break;
        }
    }
    let instance = registry.pick("checkout", &Pick::least_pending()).ok_or("no instance")?;
    println!("picked {}", instance.metadata["region"]);
    us.announcer.leave().await?;
    while let Some(change) = changes.next().await {
        if let Change::Left(_) = change {
            println!("{}: left", region(&change));
            break;
        }
    }
    let is_available = registry.pick("checkout", &Pick::least_pending()).is_some();
    println!("healthy instance available: {is_available}");

    eu.announcer.leave().await?;
    transport.close(Duration::from_secs(5)).await?;
    Ok(())
}

//! The command `backlog`.
//!
//! It takes queues instead of a service, because the broker forgets a service that has had no instance for a week.

mod activity;
mod count;
mod serve;

use std::{net::SocketAddr, time::Duration};

use clap::Args;
use postrider::operations::Fleet;

use self::{
    activity::Activity,
    count::{Backlog, Counter},
};
use super::{
    connection::{StoreOption, UsageError},
    output::{self, table},
    services::Services,
    tenant_option,
};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Names of the queues in the broker, as `postrider status` shows them
    #[arg(required_unless_present_any = ["due", "projections"], value_name = "QUEUE")]
    queues: Vec<String>,
    /// Print JSON
    #[arg(long, conflicts_with = "bind")]
    json: bool,
    /// Serve /backlog, /metrics and /health on this address, without authentication
    #[arg(long, value_name = "IP:PORT")]
    bind: Option<SocketAddr>,
    /// Count only in the broker, because the workers have no store
    #[arg(long)]
    no_store: bool,
    /// Count at most this many parked tasks of a queue, so that the time does not grow with their number
    #[arg(long, value_name = "TASKS", conflicts_with = "no_store")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    max_parked: Option<u64>,
    /// Also count the outbox, and the sagas and ticks that are due
    #[arg(long, conflicts_with = "no_store")]
    due: bool,
    /// Count only the sagas or the ticks with this name; repeat it for several
    #[arg(long, value_name = "NAME", requires = "due")]
    only: Vec<String>,
    /// Add 1 to the demand while this projection lags; repeat it for several. The name of rows needs no version
    #[arg(long = "projection", value_name = "NAME", conflicts_with = "no_store")]
    projections: Vec<String>,
    /// Keep the demand at 1 or more for this long after an instance has finished any work
    #[arg(long, value_name = "SECONDS", requires = "bind")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    recent: Option<u64>,
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    store: StoreOption,
    /// Only this tenant: a virtual host, such as /, followed by : and the prefix if there is one
    #[arg(long)]
    tenant: Option<String>,
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments {
        queues,
        json,
        bind,
        no_store,
        max_parked,
        due,
        only,
        projections,
        recent,
        services,
        store,
        tenant,
    } = arguments;
    if !no_store && !store.is_set() {
        let reason = "parked tasks cannot be counted without the store; add --store URL, or --no-store if the workers have none";
        return Err(UsageError(reason).into());
    }
    let store = if no_store { None } else { Some(store.open().await?) };
    let counting = services.with(async move |transport, _| {
        let (fleet, tenant) = (Fleet::new(transport), tenant.as_deref().map(tenant_option::parse));
        let due = due.then(|| only.into_iter().collect());
        let activity = recent.map(|seconds| Activity::new(Duration::from_secs(seconds)));
        let mut counter = Counter {
            transport,
            fleet,
            store,
            tenant,
            queues,
            max_parked,
            due,
            projections,
            activity,
        };
        match bind {
            Some(address) => serve::run(&mut counter, address).await,
            None if json => output::json(&counter.read().await?),
            None => Ok(text(&counter.read().await?)),
        }
    });
    counting.await
}

fn text(backlog: &Backlog) -> String {
    let rows = backlog.queues.iter().map(|(name, it)| {
        let [waiting, running, parked, total, consumers] =
            [it.waiting, it.running, it.parked, it.total, it.consumers].map(|it| it.to_string());
        [name.clone(), waiting, running, parked, total, consumers]
    });
    let queues = (!backlog.queues.is_empty())
        .then(|| table(["QUEUE", "WAITING", "RUNNING", "PARKED", "TOTAL", "CONSUMERS"], rows));
    let due = backlog.due.map(|it| {
        table(
            ["OUTBOX", "SAGAS", "TICKS"],
            [[it.outbox, it.sagas, it.ticks].map(|it| it.to_string())],
        )
    });
    let lagging = backlog.projections.iter().map(|(name, it)| [name.clone(), it.to_string()]);
    let projections =
        (!backlog.projections.is_empty()).then(|| table(["PROJECTION", "DEMAND"], lagging));
    queues.into_iter().chain(due).chain(projections).collect::<Vec<_>>().join("\n")
}

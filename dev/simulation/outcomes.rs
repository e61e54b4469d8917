//! Runs [generated](crate::generated) sagas under all faults that lose no message.

use std::{
    future::{pending, ready},
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use postrider::Postrider;
use postrider_testkit::{
    hooks::{Call, HookedStore, Hooks},
    simulation::{Fault, Process, Simulation, Site},
};

use crate::{
    applied::note,
    generated::{self, DURATION, Faults, LONG_DOWNTIME, Plan, Service, World},
    leases,
    seeds::Seeds,
};

const SAGAS: usize = 4;

/// After a fault, a process notices within this time that it has lost its leases, and messages are delivered again.
const NOTICING_TIME: Duration = Duration::from_secs(5);

/// Ends the use of the store with a downtime, which the background work of a client would outlive.
#[derive(Debug)]
struct Life(Weak<()>);

impl Hooks for Life {
    async fn before(&self, _: Call<'_>) -> postrider::Result<()> {
        if self.0.strong_count() == 0 { pending().await } else { Ok(()) }
    }
}

/// The client works until the second value is dropped.
fn client(process: &Process) -> (Postrider, Arc<()>) {
    let alive = Arc::new(());
    let store = HookedStore::new(process.store(), Life(Arc::downgrade(&alive)));
    let store: Arc<dyn postrider::Store> = store;
    (Postrider::new(process.transport()).with_store(&store), alive)
}

async fn run(site: Site) {
    let world = World::new(Plan::new(site.seed(), SAGAS, false), site.store());
    let post = Postrider::new(site.transport()).with_store(site.store());
    for (name, service) in [("parents", Service::Parents), ("others", Service::Others)] {
        // An event is lost to a subscription that has never run.
        let first = generated::service(&world, service, &post).start().await;
        first.expect("a service").stop().await;
        let known = Arc::clone(&world);
        site.processes(name, world.plan.instances, move |process| {
            let world = Arc::clone(&known);
            async move {
                let connect = || ready(client(&process));
                generated::supervise(world, service, connect, process.stopped()).await;
            }
        });
    }
    let faults = async {
        site.end_faults().await;
        let during = |kinds: &[Fault]| {
            let incidents = site.incidents().into_iter().filter(|it| kinds.contains(&it.fault));
            incidents.map(|it| it.start..it.end).collect::<Vec<_>>()
        };
        let until_noticed = |times: Vec<Range<Duration>>| {
            times.into_iter().map(|it| it.start..it.end + NOTICING_TIME).collect()
        };
        let doubled = during(&[
            Fault::LostConnection,
            Fault::BrokerOutage,
            Fault::Duplicate,
            Fault::UnknownConfirm,
        ]);
        let cut_off = leases::may_be_lost(during(&[Fault::StoreOutage]));
        Faults { cut_off: until_noticed(cut_off), doubled: until_noticed(doubled) }
    };
    let post = Postrider::new(site.transport()).with_store(site.store());
    let (remote, _alive) = client(&site.client("web").await);
    generated::run(&world, &post, &remote, faults).await;
    world.applied().into_iter().for_each(note);
}

#[test]
fn outcomes_are_true() {
    let simulation =
        Simulation::new().duration(DURATION).max_faults(4).time_limit(2 * LONG_DOWNTIME);
    Seeds::new(0..100, &[2, 6, 13]).run(&simulation, &generated::NAMES, run);
}

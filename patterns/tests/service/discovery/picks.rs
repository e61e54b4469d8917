use std::collections::BTreeMap;

use postrider_patterns::discovery::{
    Announcer, InstanceHealth, Pick, Picked, Registry, VersionReq,
};

use super::{announcement, ids, leave, start_registry, wait_for_instances};
use crate::support::{World, sorted, tests, wait_until};

tests! {
    any_broker:
        round_robin_picks_each_instance_in_turn,
        picks_the_instance_with_the_fewest_pending_picks,
        key_is_assigned_to_the_same_instance,
        picks_instances_with_a_matching_version,
        prefers_healthy_over_degraded_instances;
}

async fn start(world: &World, versions: &[&str]) -> (Vec<Announcer>, Registry) {
    let (one, other) = (world.transport().await, world.transport().await);
    let mut announcers = Vec::new();
    for version in versions {
        announcers.push(announcement("stock", version).start(&one).await.unwrap());
    }
    let registry = start_registry(&other).await;
    wait_for_instances(&registry, versions.len()).await;
    (announcers, registry)
}

fn pick(registry: &Registry, pick: &Pick) -> Picked {
    registry.pick("stock", pick).unwrap()
}

fn distinct(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut items = sorted(items);
    items.dedup();
    items
}

async fn round_robin_picks_each_instance_in_turn(world: &World) {
    let (mut announcers, registry) = start(world, &["1.0.0"; 3]).await;
    let instances = ids(&registry, "stock");
    let pick = || pick(&registry, &Pick::round_robin()).id.clone();
    for index in 0..7 {
        assert_eq!(pick(), instances[index % 3]);
    }
    announcers.remove(0).leave().await.unwrap();
    wait_until(|| registry.instances("stock").len() == 2).await;
    let picks = [pick(), pick(), pick(), pick()];
    assert_eq!(picks[..2], picks[2..]);
    assert_ne!(picks[0], picks[1]);
    assert!(registry.pick("unknown", &Pick::round_robin()).is_none());
    leave(announcers).await;
}

async fn picks_the_instance_with_the_fewest_pending_picks(world: &World) {
    let (announcers, registry) = start(world, &["1.0.0"; 3]).await;
    let pick = || pick(&registry, &Pick::least_pending());
    let mut pending: Vec<_> = (0..6).map(|_| pick()).collect();
    let mut shares: BTreeMap<String, usize> = BTreeMap::new();
    for picked in &pending {
        *shares.entry(picked.id.clone()).or_default() += 1;
    }
    assert!(shares.len() == 3 && shares.values().all(|share| *share == 2), "{shares:?}");
    let id = pending.remove(1).id.clone();
    let next = pick();
    assert!(next.id == id && !next.is_gone());
    leave(announcers).await;
    wait_until(|| next.is_gone()).await;
}

async fn key_is_assigned_to_the_same_instance(world: &World) {
    let (mut announcers, registry) = start(world, &["1.0.0"; 4]).await;
    let keys: Vec<_> = (0..200).map(|number| format!("customer-{number}")).collect();
    let assign = || -> BTreeMap<&str, String> {
        keys.iter().map(|key| (&**key, pick(&registry, &Pick::by_key(key)).id.clone())).collect()
    };
    let before = assign();
    assert_eq!(before, assign());
    let mut shares: BTreeMap<&str, usize> = BTreeMap::new();
    for id in before.values() {
        *shares.entry(id).or_default() += 1;
    }
    assert!(shares.len() == 4 && shares.values().all(|share| *share > 20), "{shares:?}");
    let leaving = announcers.remove(2);
    let left = leaving.id().to_owned();
    leaving.leave().await.unwrap();
    wait_until(|| registry.instances("stock").len() == 3).await;
    // Only the keys of the instance that left are reassigned.
    for (key, id) in assign() {
        assert!(id != left && (before[key] == id || before[key] == left));
    }
    leave(announcers).await;
}

async fn picks_instances_with_a_matching_version(world: &World) {
    let (announcers, registry) = start(world, &["1.3.9", "1.4.0", "1.9.2", "2.0.0-rc.1"]).await;
    for (requirement, expected) in [
        ("^1.4", &["1.4.0", "1.9.2"][..]),
        ("<1.4", &["1.3.9"]),
        (">=2.0.0-rc.0", &["2.0.0-rc.1"]),
        ("^3", &[]),
    ] {
        let pick = Pick::round_robin().version(VersionReq::parse(requirement).unwrap());
        let picks = (0..8).filter_map(|_| registry.pick("stock", &pick));
        assert_eq!(distinct(picks.map(|picked| picked.version.to_string())), expected);
    }
    leave(announcers).await;
}

async fn prefers_healthy_over_degraded_instances(world: &World) {
    let (announcers, registry) = start(world, &["1.0.0"; 2]).await;
    let [first, second] = &announcers[..] else { unreachable!() };
    let picked = || {
        let picks = (0..4).filter_map(|_| registry.pick("stock", &Pick::round_robin()));
        distinct(picks.map(|picked| picked.id.clone()))
    };
    first.set_health(InstanceHealth::Degraded("slow".into())).unwrap();
    wait_until(|| picked() == [second.id()]).await;
    second.set_health(InstanceHealth::Unhealthy("broken".into())).unwrap();
    wait_until(|| picked() == [first.id()]).await;
    first.set_health(InstanceHealth::Unhealthy("broken".into())).unwrap();
    wait_until(|| picked().is_empty()).await;
    assert_eq!(registry.instances("stock").len(), 2);
    leave(announcers).await;
}

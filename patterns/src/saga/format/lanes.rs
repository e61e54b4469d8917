//! Which instances claim a saga.
//!
//! | name of the lane | sagas | claimed by |
//! |---|---|---|
//! | empty | of a release without lanes | all instances, which give them a lane |
//! | that of a function | most | instances with the function |
//! | `postrider.patch/…` | with a patch that an instance did not know | instances that may know it |
//! | `postrider.parked/…` | stuck, because no instance claimed one of these lanes | the same as that lane |
//!
//! An instance claims the lanes of its tenant, and those without one. It also claims abandoned lanes, to park their sagas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use postrider_core::{Error, ErrorKind, Result, watch};

use crate::store::{Lane, MAX_KEY_BYTES, Tenant};

const RESERVED: &str = "postrider.";
const HASHED: &str = "postrider.function/";
const PATCH: &str = "postrider.patch/";
const PARKED: &str = "postrider.parked/";

/// Leaves room for the prefixes.
const MAX_NAME_BYTES: usize = MAX_KEY_BYTES - 100;

/// Each lane makes claims slower. Further patches are found when their lanes have sagas.
const MAX_LEARNED_PATCHES: usize = 32;

/// Returns the name of the lane of a function.
pub(crate) fn function_lane(function: &str) -> String {
    let is_usable = (1..=MAX_NAME_BYTES).contains(&function.len())
        && !function.contains('\0')
        && !function.starts_with(RESERVED);
    if is_usable { function.to_owned() } else { format!("{HASHED}{}", digest(function)) }
}

/// Returns the name of the lane of a patch.
pub(crate) fn patch_lane(function: &str, patch: &str) -> String {
    format!("{PATCH}{}/{}", digest(patch), function_lane(function))
}

fn digest(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_hex()[..32].to_owned()
}

pub(crate) fn parked(lane: &Lane) -> Lane {
    Lane::new(lane.tenant.clone(), format!("{PARKED}{}", lane.name))
}

pub(crate) fn is_parked(lane: &Lane) -> bool {
    lane.name.starts_with(PARKED)
}

pub(crate) fn unparked(lane: &Lane) -> Lane {
    Lane::new(lane.tenant.clone(), lane.name.strip_prefix(PARKED).unwrap_or(&lane.name))
}

/// Returns the name of the lane of the function, if this is the lane of one of its patches.
pub(crate) fn patched_function(lane: &Lane) -> Option<&str> {
    Some(lane.name.strip_prefix(PATCH)?.split_once('/')?.1)
}

/// What an instance lacks to run a saga.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lack<'a> {
    Function,
    Patch(&'a str),
}

/// Returns the lane in which an instance of the tenant `own` leaves a saga to those that may be able to run it.
pub(crate) fn lane_of_others(
    own: &Tenant,
    function: &str,
    lack: Lack<'_>,
    found_in: &Lane,
) -> Lane {
    match lack {
        Lack::Patch(patch) => Lane::new(own.clone(), patch_lane(function, patch)),
        // A saga without a tenant may belong to another one.
        Lack::Function if found_in.name.is_empty() => {
            Lane::new(found_in.tenant.clone(), function_lane(function))
        }
        Lack::Function => unparked(found_in),
    }
}

/// # Errors
///
/// [`ErrorKind::Mismatch`] if the saga in this lane belongs to another tenant.
pub(crate) fn check_tenant(
    own: &Tenant,
    operation: &'static str,
    id: &str,
    lane: &Lane,
) -> Result<()> {
    if lane.tenant.is_none() || lane.tenant == *own {
        return Ok(());
    }
    let other = &lane.tenant;
    let reason = format!(
        "the saga with this ID belongs to the tenant '{other}', not to '{own}'. Use another ID, or give each \
         program its own tables, on PostgreSQL with `?schema=`. If this program has moved, run \
         `postrider tenants reassign '{other}' '{own}'`"
    );
    Err(Error::new(ErrorKind::Mismatch, operation, reason).with_context("saga", id))
}

/// The lanes of one instance.
#[derive(Debug)]
pub(crate) struct Lanes {
    pub(crate) tenant: Tenant,
    /// The names of the lanes of the functions.
    pub(crate) functions: BTreeSet<String>,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// The names of the lanes of patches. False after a replay has shown that the function lacks the patch.
    patches: BTreeMap<String, bool>,
    abandoned: BTreeSet<Lane>,
    pub(crate) claimed: Arc<[Lane]>,
}

impl Lanes {
    pub(crate) fn new<'a>(tenant: Tenant, functions: impl Iterator<Item = &'a String>) -> Self {
        let functions = functions.map(|name| function_lane(name)).collect();
        let lanes = Self { tenant, functions, state: watch::Sender::default() };
        lanes.change(|_| true);
        lanes
    }

    pub(crate) fn own(&self, name: String) -> Lane {
        Lane::new(self.tenant.clone(), name)
    }

    pub(crate) fn is_foreign(&self, lane: &Lane) -> bool {
        !lane.tenant.is_none() && lane.tenant != self.tenant
    }

    /// Whether the problems of the sagas in a lane are those of this instance. Stored sagas can lack a lane. Then their
    /// `function` decides, if it is known.
    pub(crate) fn is_responsible(&self, lane: &Lane, function: Option<&str>) -> bool {
        if self.is_foreign(lane) {
            return false;
        }
        if lane.name.is_empty() {
            return function.is_none_or(|name| self.functions.contains(&function_lane(name)));
        }
        // No instance can run a parked saga, so all report it.
        is_parked(lane) || self.functions.contains(patched_function(lane).unwrap_or(&lane.name))
    }

    /// Watches the lanes in which this instance claims sagas.
    pub(crate) fn watch(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Returns the lanes whose sagas this instance offers to run.
    pub(crate) fn offered(&self) -> Vec<Lane> {
        self.offered_with(&self.state.borrow())
    }

    fn offered_with(&self, state: &State) -> Vec<Lane> {
        let patches = state.patches.iter().filter(|(_, may_know)| **may_know).map(|(name, _)| name);
        self.functions.iter().chain(patches).map(|name| self.own(name.clone())).collect()
    }

    /// Claims the lane of a patch that a function has asked for.
    pub(crate) fn learn_patch(&self, function: &str, patch: &str) {
        if self.state.borrow().patches.len() < MAX_LEARNED_PATCHES {
            self.try_patch(patch_lane(function, patch));
        }
    }

    /// Claims the lane of a patch, unless the function is known to lack it.
    pub(crate) fn try_patch(&self, lane: String) {
        self.change(|state| {
            let is_new = !state.patches.contains_key(&lane);
            state.patches.entry(lane).or_insert(true);
            is_new
        });
    }

    pub(crate) fn lack_patch(&self, lane: String) {
        self.change(|state| state.patches.insert(lane, false) != Some(false));
    }

    pub(crate) fn is_abandoned(&self, lane: &Lane) -> bool {
        self.state.borrow().abandoned.contains(lane)
    }

    pub(crate) fn set_abandoned(&self, lanes: BTreeSet<Lane>) {
        self.change(|state| {
            let is_changed = state.abandoned != lanes;
            state.abandoned = lanes;
            is_changed
        });
    }

    pub(crate) fn set_attended(&self, lane: &Lane) {
        self.change(|state| state.abandoned.remove(lane));
    }

    /// `change` returns whether it has changed anything.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        self.state.send_if_modified(|state| {
            let is_changed = change(state);
            if is_changed {
                let mut lanes = self.offered_with(state);
                lanes.extend(self.functions.iter().map(|name| Lane::new(Tenant::default(), name)));
                lanes.extend(lanes.iter().map(parked).collect::<Vec<_>>());
                // Sagas without a lane get only a tenant when they are reassigned.
                lanes.extend([Lane::default(), self.own(String::new())]);
                state.claimed = lanes.into_iter().chain(state.abandoned.iter().cloned()).collect();
            }
            is_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_patch_moves_a_saga_to_the_tenant_of_the_instance() {
        let own = Tenant::named("shop");
        let lane = |lack, found_in: &Lane| lane_of_others(&own, "order", lack, found_in);
        let usual = Lane::new(Tenant::default(), "order");
        let patched = Lane::new(own.clone(), patch_lane("order", "reserve"));

        assert_eq!(lane(Lack::Function, &Lane::default()), usual);
        assert_eq!(lane(Lack::Function, &parked(&usual)), usual);
        assert_eq!(lane(Lack::Function, &patched), patched);
        assert_eq!(lane(Lack::Patch("reserve"), &usual), patched);
    }
}

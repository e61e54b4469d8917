//! Finds the former names that a hand-written [`EventSet`] does not list.
//!
//! A set shows its variants only when it decodes an event, and no event of a variant may have its current name yet. So each set
//! is given a probe for each of its names, once.

use std::{
    any::{TypeId, type_name},
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock, PoisonError, RwLock},
};

use super::{EventSet, RawEvent};

/// A set may decode only some versions of a name.
const MAX_VERSION: u32 = 16;

/// For each unlisted name, the name under which the set decodes it.
pub(super) type Aliases = Arc<BTreeMap<&'static str, &'static str>>;

/// The former names of the variant that has decoded a probe.
pub(super) type Found = Arc<OnceLock<&'static [&'static str]>>;

static SETS: RwLock<BTreeMap<TypeId, Aliases>> = RwLock::new(BTreeMap::new());

/// Returns `None` for a set that needs none.
pub(super) fn aliases<S: EventSet>() -> Option<Aliases> {
    // A set may panic on a probe.
    if S::SINGLE_EVENT.is_some() || S::LISTS_FORMER_NAMES || cfg!(panic = "abort") {
        return None;
    }
    let known =
        SETS.read().unwrap_or_else(PoisonError::into_inner).get(&TypeId::of::<S>()).cloned();
    Some(known.unwrap_or_else(|| {
        let aliases = Arc::new(search::<S>());
        SETS.write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(TypeId::of::<S>(), Arc::clone(&aliases));
        aliases
    }))
}

fn search<S: EventSet>() -> BTreeMap<&'static str, &'static str> {
    let mut aliases = BTreeMap::new();
    for &name in S::TYPES {
        let Some(former_names) = probe::<S>(name) else {
            tracing::warn!(
                set = type_name::<S>(),
                event_type = name,
                "former names of an event not found; its set skips those that it does not list. Derive `EventSet`"
            );
            continue;
        };
        for &former in former_names.iter().filter(|it| !S::TYPES.contains(it)) {
            // The set may have its own conversion.
            aliases.insert(former, if probe::<S>(former).is_some() { former } else { name });
        }
    }
    aliases
}

/// Returns the former names of the variant that decodes events with this name.
fn probe<S: EventSet>(name: &str) -> Option<&'static [&'static str]> {
    let of_version = |version| {
        let found = Found::default();
        let decoded = S::decode(&RawEvent::probe(name, version, &found)).ok().flatten();
        found.get().copied().or_else(|| Some(decoded?.variant().former_names()))
    };
    catch_unwind(AssertUnwindSafe(|| (1..=MAX_VERSION).find_map(of_version))).ok().flatten()
}

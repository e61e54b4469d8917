use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use postrider_core::Env;
use tokio::time::Instant;

use crate::codec::CodecError;

/// Some publishers put a counter into `version`, which must fill neither the log nor the memory.
const MAX_VERSIONS: usize = 16;

/// How long a type stays in the health after its last mismatch.
const NOTICE_TIME: Duration = Duration::from_secs(24 * 3_600);

/// Decides whether a handler receives a version that it does not know, and remembers when one has.
#[derive(Debug)]
pub(crate) struct Tolerance {
    is_strict: bool,
    /// The check calls `EventSet::variant`, which a set that is only received may have left unimplemented.
    pub(crate) checks_sets: bool,
    /// By the names of handlers, so their number is bounded.
    mismatches: Mutex<BTreeMap<String, Mismatch>>,
}

#[derive(Debug)]
struct Mismatch {
    expected: u32,
    versions: BTreeSet<u32>,
    until: Instant,
}

impl Default for Tolerance {
    fn default() -> Self {
        Self::new(true)
    }
}

impl Tolerance {
    pub(crate) fn new(is_strict: bool) -> Self {
        Self { is_strict, checks_sets: is_strict, mismatches: Mutex::default() }
    }

    pub(crate) fn of_entities(is_strict: bool) -> Self {
        Self { checks_sets: true, ..Self::new(is_strict) }
    }

    /// Asks whether a message may be read as the version `expected`.
    pub(crate) fn admit(&self, name: &str, version: u32, expected: u32) -> Result<(), CodecError> {
        let message_type = name.to_owned();
        if self.is_strict {
            return Err(CodecError::UnknownVersion {
                message_type,
                version,
                known: vec![expected],
            });
        }
        let until = Env::system().deadline(NOTICE_TIME);
        let mut all = self.mismatches.lock().unwrap_or_else(PoisonError::into_inner);
        let mismatch = all.entry(message_type).or_insert(Mismatch {
            expected,
            versions: BTreeSet::new(),
            until,
        });
        mismatch.until = until;
        if mismatch.versions.len() < MAX_VERSIONS && mismatch.versions.insert(version) {
            tracing::warn!(
                message_type = name,
                version,
                expected,
                "message read as another version, so its values may be wrong; add a conversion, or remove `strict_versions(false)`"
            );
        }
        Ok(())
    }

    /// Describes each type with a recent mismatch.
    pub(crate) fn notices(&self) -> Vec<String> {
        let all = self.mismatches.lock().unwrap_or_else(PoisonError::into_inner);
        let describe = |(name, Mismatch { expected, versions, .. }): (&String, &Mismatch)| {
            let versions = versions.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
            format!("version {versions} of '{name}' as version {expected}")
        };
        all.iter().filter(|(_, it)| Env::system().now() < it.until).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_counter_in_the_version_makes_one_bounded_notice_that_ends() {
        let tolerance = Tolerance::new(false);
        (2..1_000).for_each(|version| tolerance.admit("price", version, 1).unwrap());
        let [notice] = &tolerance.notices()[..] else { panic!("not one notice") };
        assert!(notice.ends_with("16, 17 of 'price' as version 1"), "{notice}");
        tokio::time::sleep(NOTICE_TIME).await;
        assert!(tolerance.notices().is_empty());
    }
}

use crate::saga::Saga;

/// How far a program is in the life of its patches.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Release {
    Original,
    /// It has the patches with even numbers.
    HalfPatched,
    Patched,
    Retired,
    Cleaned,
}

/// Releases that can run side by side, the newest last.
pub(crate) const DEPLOYS: [&[Release]; 5] = {
    use Release::{Cleaned, HalfPatched, Original, Patched, Retired};
    [
        &[Patched],
        &[Original, Patched],
        &[Original, HalfPatched, Patched],
        &[Patched, Retired],
        &[Retired, Cleaned],
    ]
};

impl Release {
    /// Returns whether the saga runs the new code of a patch.
    pub(crate) fn uses_patch(self, saga: &Saga, number: u64) -> bool {
        let name = number.to_string();
        match self {
            Self::Original => false,
            Self::HalfPatched => number.is_multiple_of(2) && saga.patched(&name),
            Self::Patched => saga.patched(&name),
            Self::Retired => {
                saga.retire_patch(&name);
                true
            }
            Self::Cleaned => true,
        }
    }
}

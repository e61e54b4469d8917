//! Names of 0.1.0. `docs/upgrading.md` lists their replacements.

use crate::{Delay, Plan, ReplyAddress};

impl Delay {
    #[doc(hidden)]
    #[deprecated(note = "use `Queues`")]
    #[allow(non_upper_case_globals, reason = "replaces a variant")]
    pub const Ladder: Self = Self::Queues;
}

impl Plan {
    #[doc(hidden)]
    #[deprecated(note = "use `is_up_to_date`")]
    pub fn is_settled(&self) -> bool {
        self.is_up_to_date()
    }
}

impl ReplyAddress {
    #[doc(hidden)]
    #[deprecated(note = "use `is_current`")]
    pub fn is(&self, address: &str) -> bool {
        self.is_current(address)
    }
}

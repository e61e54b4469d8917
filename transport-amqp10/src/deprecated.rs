//! Names of 0.1.0. `docs/upgrading.md` lists their replacements.

use postrider_amqp::deprecated::AnyProfile;

use crate::{Broker, Profile};

impl AnyProfile for Profile {}

impl Broker {
    #[doc(hidden)]
    #[deprecated(note = "use `Generic`")]
    #[allow(non_upper_case_globals, reason = "replaces a variant")]
    pub const Other: Self = Self::Generic;
}

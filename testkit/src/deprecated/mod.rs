//! Names of 0.1.0. `docs/upgrading.md` lists their replacements.

#[cfg(feature = "rabbitmq")]
pub(crate) mod differences;

use std::fmt;

pub use crate::harness::{BrokerHarness as Harness, ConnectionFaults as Wire};
use crate::{
    behaviour::Behaviour,
    harness::ConnectOptions,
    proxy::{Direction, FaultProxy},
};
#[cfg(feature = "rabbitmq")]
use crate::{
    differential::{self, Protocol},
    rabbitmq::{Connect, Release},
};

#[doc(hidden)]
#[deprecated(note = "use `ConnectOptions`")]
pub type Route = ConnectOptions;

#[cfg(feature = "rabbitmq")]
#[doc(hidden)]
#[deprecated(note = "use `differential::run`")]
pub fn compare(release: Release, protocol: Protocol, connect: Connect) {
    differential::run(release, protocol, connect);
}

impl FaultProxy {
    #[doc(hidden)]
    #[deprecated(note = "use `discard`")]
    pub fn swallow(&self, direction: Direction) {
        self.discard(direction);
    }
}

impl fmt::Debug for Behaviour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour")
            .field("name", &self.name())
            .field("needs", &self.needs())
            .finish_non_exhaustive()
    }
}

//! Benchmarks that compare Postrider with the libraries that it is built on, and that measure it on a database.
//!
//! See [`rounds`] for the method. Benchmarks panic on any error.

#![allow(clippy::missing_panics_doc, reason = "see above")]

pub mod arguments;
pub mod echo;
pub mod front_door;
pub mod in_memory;
pub mod postgres;
pub mod process;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
pub mod rounds;
pub mod stores;
pub mod virtual_host;

/// Copied for each message, as a program creates a new body each time.
pub(crate) static BODY: [u8; 256] = [b'x'; 256];

//! The common layer of Postrider's SQLite store and transport: URLs, connections, errors and migrations.
//!
//! Applications use `postrider-store-sqlite` or `postrider-transport-sqlite`. This crate follows their needs, so its API can
//! change with any release.

#![allow(clippy::missing_errors_doc, reason = "all errors are those of SQLite")]

mod access;
mod bell;
pub mod connection;
mod error;
mod file;
mod handle;
mod identity;
mod locks;
mod log;
mod migrations;
mod notes;
mod owner;
mod rescue;
mod reserve;
mod signals;
mod stalls;
mod thread;
mod turns;
mod url;
mod version;

use postrider_core::{Env, sync::lock};

pub use self::{
    bell::{Bell, Listener},
    error::{explain, is_disk_full, is_gone},
    file::OpenFile,
    handle::{Handle, Turn},
    migrations::Migrations,
    owner::give_to_owner_of,
    reserve::Reserve,
    signals::Signals,
    thread::Thread,
    url::{file_of, path_of},
    version::check_version,
};

/// A second in the unit of [`now`].
const SECOND: i64 = 1_000_000;

/// Returns the microseconds since 1970. Unlike an instant, processes can compare them.
fn now() -> i64 {
    Env::system().timestamp().timestamp_micros()
}

//! The commands, routes and JSON keys in `dev/releases/interfaces` still exist, except the intended breaks.

mod arguments;
mod breaks;
mod errands;
mod json;
mod keys;
#[path = "../../../../dev/releases/interfaces/lists.rs"]
mod lists;
pub(crate) mod shop;

//! The commands, routes and JSON keys in `dev/compat/interfaces` still exist, except the intended breaks.

mod arguments;
mod breaks;
mod errands;
mod json;
mod keys;
#[path = "../../../../dev/compat/interfaces/lists.rs"]
mod lists;
pub(crate) mod shop;

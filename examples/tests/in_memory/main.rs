//! The examples without servers.

mod shop;
mod small_programs;

//! The recipes that the manual quotes.

pub mod actix;
pub mod errors;
pub mod kafka;

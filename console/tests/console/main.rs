//! Tests of the console, through HTTP.

mod access;
mod overview;
mod stored;
mod support;

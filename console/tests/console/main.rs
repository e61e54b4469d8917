//! Tests of the console, through HTTP.

mod access;
mod stored;
mod support;

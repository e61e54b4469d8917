//! Tests of the console, through HTTP.

mod access;
mod dead_letters;
mod overview;
mod stored;
mod support;

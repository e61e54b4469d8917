//! Tests of the console, through HTTP.

mod access;
mod support;

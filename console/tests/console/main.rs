//! Tests of the console, through HTTP.

mod access;
mod dead_letters;
mod jobs;
mod overview;
mod released_routes;
mod stored;
mod support;

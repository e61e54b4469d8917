//! What `scripts/check-api` cannot compare: the options of the derives, the types of parameters and results, and the forms of
//! handlers. If this module no longer compiles, a change has broken released programs. Only add to it.

#![allow(dead_code, reason = "it is only compiled")]

mod client;
mod derives;
mod service;

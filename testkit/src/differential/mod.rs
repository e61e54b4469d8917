//! Differential tests between the in-memory broker and RabbitMQ.
//!
//! [`run()`] compares the results of random programs on both brokers. A program that fails twice is shortened and printed
//! with its seed. [`run_on`] does the same with any other broker, which then takes the place of `rabbitmq` in the code.
//!
//! `docs/differences.md` lists the known differences. Code that ignores or avoids one cites its name from `README.md`,
//! for example: difference `streams` (no program declares a stream queue).

mod client;
mod compare;
mod differences;
mod executor;
mod generate;
mod outcome;
mod program;
mod rng;
mod run;
mod shrink;

pub use run::{Protocol, run, run_on};

//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp10 --test behaviour -- rabbitmq-4.3::priority`

mod login;

use std::{process::ExitCode, time::Duration};

use postrider_testkit::{behaviour, rabbitmq};

fn main() -> ExitCode {
    let harnesses = rabbitmq::harnesses(login::connect, Some(Duration::from_secs(3)));
    behaviour::main_with_list(&harnesses, include_str!("not_applicable.txt"))
}

//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp091 --test behaviour -- rabbitmq-4.3::priority`

mod login;

use std::process::ExitCode;

use postrider_testkit::{behaviour, rabbitmq};

fn main() -> ExitCode {
    let harnesses = rabbitmq::harnesses(login::connect, None);
    behaviour::main_with_list(&harnesses, include_str!("not_applicable.txt"))
}

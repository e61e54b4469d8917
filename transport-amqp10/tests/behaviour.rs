//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp10 --test behaviour -- rabbitmq-4.3::priority`

mod login;

use std::{process::ExitCode, time::Duration};

use postrider_testkit::rabbitmq;

fn main() -> ExitCode {
    rabbitmq::main(login::connect, Some(Duration::from_secs(3)))
}

//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp091 --test behaviour -- rabbitmq-4.3::priority`

mod login;

use std::process::ExitCode;

use postrider_testkit::rabbitmq;

fn main() -> ExitCode {
    rabbitmq::main(login::connect, None)
}

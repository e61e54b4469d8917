//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp091 --test rabbitmq_behaviour -- rabbitmq-4.3::priority`

mod login;

use std::process::ExitCode;

use postrider_testkit::{behaviour, rabbitmq::Release};

fn main() -> ExitCode {
    let harness = |release: &Release| release.harness(login::connect, None);
    let harnesses: Vec<_> = Release::ALL.iter().map(harness).collect();
    behaviour::main_with_list(&harnesses, include_str!("not_applicable.txt"))
}

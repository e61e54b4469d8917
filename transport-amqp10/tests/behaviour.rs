//! Behaviour suite on RabbitMQ. To run single tests:
//!
//! `cargo test -p postrider-transport-amqp10 --test rabbitmq_behaviour -- rabbitmq-4.3::priority`

mod login;

use std::{process::ExitCode, time::Duration};

use postrider_testkit::{behaviour, rabbitmq::Release};

fn main() -> ExitCode {
    let harness = |release: &Release| release.harness(login::connect, Some(Duration::from_secs(3)));
    let harnesses: Vec<_> = Release::ALL.iter().map(harness).collect();
    behaviour::main_with_list(&harnesses, include_str!("not_applicable.txt"))
}

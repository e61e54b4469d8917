//! Runs the behaviour suite on the program in `POSTRIDER_NATS_SERVER`.

use std::{process::ExitCode, sync::Arc};

use postrider_testkit::{behaviour, nats};
use postrider_transport_nats::Nats;

fn main() -> ExitCode {
    let harness =
        nats::harness(|url| Box::pin(async move { Ok(Arc::new(Nats::connect(&url).await?) as _) }));
    behaviour::main_with_list(&[harness], include_str!("not_applicable.txt"))
}

//! Drives the engine directly: with scripts, and with random sagas under faults and the commands of an operator.
//!
//! `POSTRIDER_SAGA_RUNS` is the number of random sagas. `POSTRIDER_SAGA_SEED` repeats one of them: `select!` and `HashMap` choose
//! another order in each run, so a failure may need several.

mod bench;
mod checks;
mod observations;
mod programs;
mod random;
mod random_programs;
mod releases;
mod scripts;
mod services;
mod world;

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
};

use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

use self::world::{Counts, World};
use crate::{HandlerError, saga::SagaInput};

type Reply = Result<u64, HandlerError>;

#[derive(Serialize, Deserialize)]
struct Child(u64);

impl SagaInput for Child {
    const NAME: &'static str = "child";
    type Output = u64;
}

#[test]
fn sagas_decide_the_same_after_crashes_and_undo_their_effects() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let runs = number("POSTRIDER_SAGA_RUNS").unwrap_or(400);
    let only = number("POSTRIDER_SAGA_SEED");
    let mut counts = Counts::default();
    for seed in 0..runs {
        let seed = only.unwrap_or(seed);
        let (name, program) = programs::by_seed(seed);
        let runtime =
            Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let run = async { World::new(program, seed, &mut counts).await.finish().await };
        if catch_unwind(AssertUnwindSafe(|| runtime.block_on(run))).is_err() {
            panic!("POSTRIDER_SAGA_SEED={seed} ({name}) has failed");
        }
    }
    println!("{runs} sagas: {counts:?}");
    if only.is_none() {
        assert!(counts.missing().is_empty(), "never occurred: {:?}", counts.missing());
    }
}

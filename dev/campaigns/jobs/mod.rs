//! Kills instances that run schedules and tasks, and then compares the stored statuses with what the handlers have done.
//!
//! Two programs use the same names in one database. Each has three instances, and a virtual host or a schema for its queues.
//!
//! The [`incidents`] add purges, wrong clocks and rollbacks.

mod checks;
mod incidents;
mod instance;
mod job;
mod processes;
mod record;
mod silence;
mod submitter;

use std::{env, time::Duration};

use postrider::core::Env;
use tokio::time::sleep;

use self::{
    checks::Checks, instance::Program, processes::Instances, record::Record, submitter::Submitter,
};
use crate::common::{Protocol, VirtualHost, with_database};

/// The test that child processes run, with any broker.
const TEST: &str = "jobs::tag_campaign::jobs_survive_killed_instances";

/// Far longer than the leases of killed processes.
const MAX_WAIT: Duration = Duration::from_secs(180);

/// From this duration on, instances also submit tasks. A submission that a kill interrupts is completed only after 45 s.
const LONG_SECONDS: u64 = 60;

mod tag_campaign {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn jobs_survive_killed_instances() {
        if let Some(program) = Program::of_this_process() {
            return program.serve().await;
        }
        if let Some(deployment) = incidents::of_this_process() {
            return deployment.serve().await;
        }
        let hosts =
            [VirtualHost::new(Protocol::Amqp091).await, VirtualHost::new(Protocol::Amqp091).await];
        let brokers = hosts.each_ref().map(VirtualHost::program_url);
        with_database(async |database| run_both(brokers, &database).await).await;
        for host in hosts {
            host.remove().await;
        }
    }

    mod tag_slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn no_job_stops_in_silence() {
            let protocols = [Protocol::Amqp091, Protocol::Amqp10, Protocol::Postgres];
            futures_util::future::join_all(protocols.map(incidents::run_all)).await;
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn jobs_survive_killed_instances_with_postgres_alone() {
            with_database(async |database| {
                let brokers = ["first", "second"].map(|name| format!("{database}?schema={name}"));
                run_both(brokers, &database).await;
            })
            .await;
        }
    }
}

async fn run_both([first, second]: [String; 2], database: &str) {
    let (seconds, seed) = (setting("SECONDS", 15), setting("SEED", 1));
    println!("POSTRIDER_JOBS_SEED={seed}");
    Record::create(database).await;
    let first = run(1, first, database, seconds, seed);
    let second = run(2, second, database, seconds, seed.wrapping_add(1));
    let violations = <[_; 2]>::from(tokio::join!(first, second)).concat();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

fn setting(name: &str, default: u64) -> u64 {
    match env::var(format!("POSTRIDER_JOBS_{name}")).as_deref() {
        Ok("new") => Env::system().random(),
        Ok(text) => text.parse().expect("a number"),
        Err(_) => default,
    }
}

/// Runs the campaign of one program, and returns the violated guarantees.
async fn run(number: i32, broker: String, database: &str, seconds: u64, seed: u64) -> Vec<String> {
    let (clock, database) = (Env::system(), database.to_owned());
    let program = Program { number, broker, database, submits: seconds >= LONG_SECONDS };
    let submitter = Submitter::connect(&program, Env::simulated(seed)).await;
    let mut submitted = submitter.submit_expired().await;

    let mut instances = Instances::start(program.clone(), Env::simulated(!seed)).await;
    let began = clock.timestamp();
    submitted.extend(submitter.submit_during(instances.kill_at_random(seconds)).await);
    let (record, ticks) = (Record::connect(&program.database).await, began..clock.timestamp());
    let checks = Checks { program: number, record, tasks: submitter.tasks(), submitted, ticks };

    let deadline = clock.deadline(MAX_WAIT);
    let mut violations = checks.unfinished().await;
    while !violations.is_empty() && clock.now() < deadline {
        sleep(Duration::from_millis(500)).await;
        violations = checks.unfinished().await;
    }
    violations.extend(checks.violations().await);
    println!("program {number}: {} kills; {}", instances.kills(), checks.summary().await);
    instances.stop().await;
    submitter.close().await;
    violations.iter().map(|violation| format!("program {number}: {violation}")).collect()
}

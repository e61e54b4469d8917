//! Sends numbered messages through every pattern while nodes of a RabbitMQ cluster fail.
//!
//! `scripts/cluster-campaign` runs all scenarios, with time limits.

mod checker;
mod client;
mod deployment;
mod instance;
mod messages;
mod nodes;
mod record;
mod scenario;
mod table;

use std::{env, time::Duration};

use postrider::core::Env;
use tokio::time::{sleep, timeout};

use self::{
    checker::{History, Limits, check},
    client::Pace,
    deployment::Deployment,
    record::Pattern,
    scenario::{PATIENCE, SCENARIOS, Scenario, Settings},
};

const SCHEMES: [&str; 2] = ["amqp", "amqp10"];

mod tag_cluster {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_pattern_has_results_while_a_node_is_dead() {
        let settings = Settings {
            schemes: SCHEMES.map(String::from).into(),
            is_timed: false,
            tick_seconds: nodes::DEFAULT_TICK_SECONDS,
            plants_loss: false,
        };
        run(&SCENARIOS[2..3], &settings).await;
    }

    mod tag_timed {
        use super::*;

        /// `scripts/cluster-campaign` sets the variables.
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn campaign() {
            let variable = |name| env::var(format!("POSTRIDER_CLUSTER_{name}")).unwrap_or_default();
            let select = |name, all: &[&str]| -> Vec<String> {
                let words = variable(name);
                let words: Vec<_> = words.split_whitespace().collect();
                assert!(
                    words.iter().all(|word| all.contains(word)),
                    "{words:?}: choose from {all:?}"
                );
                let selected = all.iter().filter(|each| words.is_empty() || words.contains(each));
                selected.map(|each| (*each).to_owned()).collect()
            };
            let names = select("SCENARIOS", &SCENARIOS.map(|scenario| scenario.name));
            let mut scenarios = SCENARIOS.to_vec();
            scenarios.retain(|scenario| names.iter().any(|name| name == scenario.name));
            let settings = Settings {
                schemes: select("PROTOCOLS", &SCHEMES),
                is_timed: true,
                tick_seconds: variable("TICK_SECONDS").parse().unwrap_or(nodes::SHORT_TICK_SECONDS),
                plants_loss: !variable("PLANT_LOSS").is_empty(),
            };
            run(&scenarios, &settings).await;
        }
    }
}

async fn run(scenarios: &[Scenario], settings: &Settings) {
    if env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt::init();
    }
    let (mut columns, mut violations) = (Vec::new(), 0);
    for scenario in scenarios {
        let start = Env::system().now();
        let mut reports = Vec::new();
        // At the full pace, each protocol needs a core.
        let at_once = if settings.is_timed { 1 } else { settings.schemes.len() };
        for schemes in settings.schemes.chunks(at_once) {
            let settings = Settings { schemes: schemes.to_vec(), ..settings.clone() };
            reports.extend(scenario.run(&settings).await);
        }
        println!("{} took {:.0?}", scenario.name, Env::system().now() - start);
        for (report, scheme) in reports.iter().zip(&settings.schemes) {
            report.violations.iter().for_each(|violation| println!("  {scheme}: {violation}"));
            violations += report.violations.len();
        }
        columns.push((scenario.name, reports));
    }
    let table = table::format(&columns, &settings.schemes);
    print!("\n{table}");
    if settings.is_timed {
        record::save_text("table", &table);
    }
    assert_eq!(violations, 0, "violations; the records are in {}", record::FOLDER);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_a_task_that_was_taken_from_its_queue() {
    let urls = [(); 3].map(|()| "memory://planted-loss".to_owned());
    let deployment = Deployment::start(Env::system().now(), urls, Pace::FULL).await;
    let is_working = || {
        let record = deployment.recorder.facts();
        History::new(&record).unrecovered(Duration::ZERO, Duration::MAX).is_empty()
    };
    let run = async {
        deployment.plant_loss().await;
        while !is_working() {
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(PATIENCE, run).await.expect("every pattern has results");
    let record = deployment.settle(1, PATIENCE).await;
    record::save("planted-loss", &[], &record);
    let report = check(&record, &[], Duration::MAX, Limits::UNTIMED);
    assert_eq!(report.violations.len(), 1, "{:?}", report.violations);
    assert_eq!(report.patterns[&Pattern::Tasks].lost, 1);
}

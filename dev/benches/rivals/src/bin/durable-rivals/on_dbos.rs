use std::{sync::OnceLock, time::Duration};

use dbos::{
    Client, ClientConfig, Config, DBOS, Enqueue, QueueConflict, QueueOptions, RunOptions,
    StartOptions, WorkflowRef,
};

use crate::{
    Result, Run,
    timing::{REACHED, SIGNAL, WAITING, Worker, is_worker, mark, serve},
    workloads::STEPS,
};

const QUEUE: &str = "increments";

static INCREMENT: OnceLock<WorkflowRef<u64, u64>> = OnceLock::new();

async fn increment(number: u64) -> dbos::Result<u64> {
    Ok(number + 1)
}

async fn count((workload, mut number): (String, u64)) -> dbos::Result<u64> {
    let child = INCREMENT.get().expect("registered before the launch");
    for name in STEPS {
        number = match &*workload {
            "children" | "one-parent" => child.run(number).await?,
            "task-steps" => {
                let options =
                    StartOptions { queue: Some(Enqueue::new(QUEUE)), ..Default::default() };
                child.start_with(number, options).await?.result().await?
            }
            _ => dbos::step(name, move || increment(number)).await?,
        };
    }
    Ok(number)
}

async fn reach(number: u64) -> dbos::Result<()> {
    mark(REACHED, number);
    Ok(())
}

async fn approval(number: u64) -> dbos::Result<()> {
    mark(WAITING, number);
    let received: Option<u64> = dbos::recv(None, Duration::from_secs(3_600)).await?;
    let number = received.expect("a message within an hour");
    dbos::step("reach", move || reach(number)).await
}

/// By default, DBOS polls its queues and results once a second.
fn instance(run: &Run, max_connections: u32, poll: Duration) -> DBOS {
    DBOS::new(Config {
        app_version: Some("1".to_owned()),
        max_connections,
        outcome_poll_interval: Some(poll),
        ..Config::new("bench", &run.url)
    })
}

pub async fn run(run: &Run, max_connections: u32, poll_ms: u64) -> Result<f64> {
    let poll = Duration::from_millis(poll_ms);
    let dbos = instance(run, max_connections, poll);
    INCREMENT.set(dbos.register_workflow("increment", increment)?).or(Err("registered twice"))?;
    let workflow = dbos.register_workflow("count", count)?;
    dbos.launch().await?;
    if run.workload == "task-steps" {
        let options = QueueOptions { polling_interval: poll, ..Default::default() };
        dbos.register_queue(QUEUE, options, QueueConflict::AlwaysUpdate).await?;
    }
    run.workflows(async |input| Ok(workflow.run((run.workload.clone(), input)).await?)).await
}

/// Sends messages to workflows that wait in `recv`.
pub async fn in_two_processes(run: &Run, max_connections: u32, poll_ms: u64) -> Result {
    if is_worker() {
        let dbos = instance(run, max_connections, Duration::from_millis(poll_ms));
        let workflow = dbos.register_workflow("approval", approval)?;
        dbos.launch().await?;
        // A client could only start them through a queue. Its polls would keep the worker busy.
        let one_by_one = async {
            for number in 0..u64::MAX {
                let id = number.to_string();
                workflow
                    .run_with(number, RunOptions { workflow_id: Some(&id), ..Default::default() })
                    .await?;
            }
            Ok(())
        };
        return tokio::select! {
            served = serve() => served,
            failed = one_by_one => failed,
        };
    }
    let mut worker = Worker::start(run).await?;
    let client = Client::connect(ClientConfig::new(&run.url)).await?;
    let sample = async |worker: &mut Worker, number: u64| {
        let id = number.to_string();
        worker.wait_for(WAITING, number).await?;
        worker.time(number, async || Ok(client.send(&id, &number).await?)).await
    };
    worker.measure(SIGNAL, sample).await
}

//! The child processes, which are killed and started again.

use std::{env, process::Stdio, sync::Arc, time::Duration};

use postrider::{
    Context, HandlerError, OutboxRelay, RpcServer, Running, RunningService, Sagas, Store,
    Transport, app::Postrider, core::Env, saga::RunningSagas,
};
use postrider_testkit::hooks::HookedStore;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    sync::watch,
    time::sleep,
};

use crate::crash::{
    crashes::{CRASH_AT, CRASH_COUNT, CRASHED, Crash, CrashingCommits, CrashingTransport},
    points::describe,
    program::{PROGRAM, Program},
    retry,
    services::{Service, checkout, messages::Order},
    shop_processes::parent_ended,
};

/// Variables of child processes.
const SERVICE: &str = "POSTRIDER_CAMPAIGN_SERVICE";
const BROKER: &str = "POSTRIDER_CAMPAIGN_BROKER";
const STORE: &str = "POSTRIDER_CAMPAIGN_STORE";

/// The points of [`CRASHES`](super::points::CRASHES) that were not reached yet.
pub(crate) type Remaining = watch::Sender<Vec<(Service, &'static str)>>;

/// A process is killed after a random time up to this one, unless it crashes earlier.
const MAX_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(crate) struct Campaign {
    /// The name of the test that the child processes run.
    pub(crate) test: &'static str,
    pub(crate) program: Program,
    pub(crate) broker: String,
    pub(crate) store: String,
}

impl Campaign {
    pub(crate) fn new(test: &'static str, broker: &str, store: &str) -> Self {
        let (broker, store) = (broker.to_owned(), store.to_owned());
        Self { test, program: Program(0), broker, store }
    }
}

/// Runs a service if this is a child process.
pub(crate) async fn run_child() -> bool {
    let Ok(service) = env::var(SERVICE) else { return false };
    let service = clap::ValueEnum::from_str(&service, false).expect("a service");
    let crash = Crash::from_env();
    let (broker, store) = (env::var(BROKER).expect("a URL"), env::var(STORE).expect("a URL"));
    let inner = retry(async || postrider::connect(&broker).await).await;
    let transport: Arc<dyn Transport> = Arc::new(CrashingTransport { inner, crash: crash.clone() });
    let inner = retry(async || postrider::store(&store).await).await;
    let store: Arc<dyn Store> = HookedStore::new(&inner, CrashingCommits { crash, describe });
    if service == Service::Checkout {
        let _running = retry(async || start_checkout(&transport, &store).await).await;
        parent_ended().await;
    } else {
        let post = Postrider::new(&transport).with_store(&store);
        let _running = retry(async || start_with_idle_relay(service, &post).await).await;
        parent_ended().await;
    }
    true
}

/// Only one relay of a store is active. It must be that of checkout, which crashes while it publishes.
async fn start_with_idle_relay(
    service: Service,
    post: &Postrider,
) -> postrider::Result<RunningService> {
    let idle = OutboxRelay::new(&postrider::store("memory:").await?);
    service.builder(post, false).outbox(|_| idle).start().await
}

/// Does not wait for the sagas, because many of them wait for services that have crashed.
async fn start_checkout(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
) -> postrider::Result<Running> {
    let sagas = Sagas::new(transport, store)
        .on(Program::from_env().saga(), checkout::take_order)
        .lease(Duration::from_secs(2));
    let sagas = sagas.start().await?;
    let start = move |order: Order, _: Context| start_saga(sagas.clone(), order);
    RpcServer::new("checkout").method_named("start", start).start(transport).await
}

async fn start_saga(sagas: RunningSagas, order: Order) -> Result<(), HandlerError> {
    Ok(sagas.start_saga(&Program::from_env().saga(), &order.id, &order).await?)
}

/// Runs a service until `stop`. It crashes at each of the points, and at random times. Returns the number of crashes.
pub(crate) async fn keep_running(
    campaign: Campaign,
    service: Service,
    remaining: Remaining,
    mut stop: watch::Receiver<bool>,
) -> usize {
    let name = clap::ValueEnum::to_possible_value(&service).expect("a name");
    let env = Env::system();
    for crashes in 0.. {
        let next = remaining.borrow().iter().find(|(crashing, _)| *crashing == service).copied();
        let mut command = Command::new(env::current_exe().expect("this program"));
        command
            .args(["--exact", campaign.test, "--nocapture"])
            .env(SERVICE, name.get_name())
            .env(PROGRAM, campaign.program.0.to_string())
            .env(BROKER, &campaign.broker)
            .env(STORE, &campaign.store)
            .env(CRASH_AT, next.map_or("", |(_, point)| point))
            .env(CRASH_COUNT, (1 + env.random() % 20).to_string());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("a process");
        // Without it, the process ends.
        let input = child.stdin.take();
        let mut lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        let output = tokio::spawn(async move {
            let mut has_crashed = false;
            while let Ok(Some(line)) = lines.next_line().await {
                has_crashed |= line.contains(CRASHED);
            }
            has_crashed
        });
        let is_stopped = tokio::select! {
            _ = child.wait() => false,
            () = sleep(MAX_LIFETIME.mul_f64(env.random_unit())) => {
                child.start_kill().expect("it runs");
                false
            }
            _ = stop.wait_for(|stop| *stop) => true,
        };
        drop(input);
        let status = child.wait().await.expect("its status");
        let has_crashed = output.await.expect("its output");
        if is_stopped {
            assert!(status.success(), "{name:?} ended with {status}");
            return crashes;
        }
        assert_eq!(status.code(), None, "{name:?} ended with {status}");
        if has_crashed {
            remaining.send_modify(|remaining| remaining.retain(|crash| Some(*crash) != next));
        }
    }
    unreachable!("the loop has no end")
}

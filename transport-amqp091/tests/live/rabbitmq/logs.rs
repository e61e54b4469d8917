use std::{
    env,
    process::Command,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Event, EventBus, RpcClient, RpcServer, Service, Subscription, Task, WorkQueue,
    Worker,
};
use postrider_testkit::{rabbitmq::Management, wait::eventually};
use postrider_transport_amqp091::Amqp091;
use serde::{Deserialize, Serialize};
use tracing::{
    Level, Metadata, Subscriber,
    span::{Attributes, Id, Record},
    subscriber::set_global_default,
};

use super::{TIMEOUT, url_with, variable};

const IS_CHILD: &str = "POSTRIDER_LOGS_TEST";

/// The warnings and errors that the process has logged.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct WarningRecorder;

impl Subscriber for WarningRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &tracing::Event<'_>) {
        WARNINGS.lock().unwrap_or_else(PoisonError::into_inner).push(format!("{event:?}"));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Serialize, Deserialize)]
struct SendEmail;

impl Task for SendEmail {
    const TYPE: &'static str = "send_email";
}

#[derive(Serialize, Deserialize)]
struct Registered;

impl Event for Registered {
    const TYPE: &'static str = "user.registered";
}

#[tokio::test]
async fn healthy_start_logs_no_warnings() {
    if env::var_os(IS_CHILD).is_some() {
        return start_on_an_empty_broker().await;
    }
    run_alone("rabbitmq::logs::healthy_start_logs_no_warnings");
}

#[tokio::test]
async fn closing_while_a_channel_opens_logs_no_error() {
    if env::var_os(IS_CHILD).is_none() {
        return run_alone("rabbitmq::logs::closing_while_a_channel_opens_logs_no_error");
    }
    set_global_default(WarningRecorder).unwrap();
    // The broker's answer must arrive after the close has begun.
    for yields in 0..20 {
        let transport = Amqp091::connect(&url_with("guest:guest", "")).await.unwrap();
        let close = async {
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
            transport.close(TIMEOUT).await.unwrap();
        };
        let (_any_result, ()) = tokio::join!(transport.queue_info("missing"), close);
    }
    let warnings = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(warnings.is_empty(), "{warnings:#?}");
}

#[tokio::test]
async fn blocked_runtime_is_reported_with_the_remedy() {
    if env::var_os(IS_CHILD).is_none() {
        return run_alone("rabbitmq::logs::blocked_runtime_is_reported_with_the_remedy");
    }
    set_global_default(WarningRecorder).unwrap();
    let _transport = Amqp091::connect(&url_with("guest:guest", "?heartbeat=4")).await.unwrap();
    std::thread::sleep(Duration::from_secs(2));
    let warnings = || WARNINGS.lock().unwrap().clone();
    eventually(warnings, |all| all.iter().any(|warning| warning.contains("spawn_blocking"))).await;
}

/// Runs a test in its own process, because other tests cause warnings.
fn run_alone(name: &str) {
    let mut child = Command::new(env::current_exe().unwrap());
    let output = child.args(["--exact", name]).env(IS_CHILD, "").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
}

async fn start_on_an_empty_broker() {
    set_global_default(WarningRecorder).unwrap();
    let host = format!("test-{}", postrider_core::Env::system().new_id());
    let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
    management.make_virtual_host(&host).await.unwrap();
    management.permit("guest", &host, true).await.unwrap();
    let url = url_with("guest:guest", &format!("/{host}"));
    let transport: Arc<dyn Transport> = Arc::new(Amqp091::connect(&url).await.unwrap());

    let bus = EventBus::new(&transport).await.unwrap();
    let service = Service::new("mail", &transport)
        .rpc(RpcServer::new("mail").method_named("ping", |(): (), _| async { Ok(()) }))
        .worker(Worker::new(SendEmail::QUEUE).on(|_: SendEmail, _| async { Ok(()) }))
        .subscription(
            &bus,
            Subscription::durable("mail", "welcome").on(|_: Registered, _| async { Ok(()) }),
        );
    let running = service.start().await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let reply: Result<(), _> = client.call_named("mail", "ping", &(), CallOptions::default()).await;
    reply.unwrap();
    bus.publish(&Registered).await.unwrap();
    WorkQueue::new(&transport).await.unwrap().submit(&SendEmail).await.unwrap();
    running.stop().await;
    transport.close(TIMEOUT).await.unwrap();
    management.remove_virtual_host(&host).await.unwrap();

    let warnings = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(warnings.is_empty(), "{warnings:#?}");
}

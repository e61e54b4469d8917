use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use postrider_core::{Address, Message};
use postrider_patterns::{
    CallOptions, Context, Deduplicate, HandlerError, RpcClient, RpcServer, Store,
    saga::{Saga, Sagas},
    store::InMemoryStore,
};
use tokio::time::sleep;

use crate::support::{Gate, Job, Patterns, SECOND, World, jobs, publish, tests};

tests! {
    in_memory:
        measures_published_and_consumed_messages,
        measures_calls,
        counts_sagas,
        counts_duplicates_that_the_middleware_skips,
        counts_requeued_messages_as_released;
}

/// Recorded values by name and labels.
#[derive(Debug, Default, Clone)]
struct Recorded(Arc<Mutex<BTreeMap<String, Vec<f64>>>>);

struct Metric(Recorded, String);

impl Recorded {
    fn metric(&self, key: &Key) -> Arc<Metric> {
        let mut labels: Vec<_> =
            key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        labels.sort_unstable();
        Arc::new(Metric(self.clone(), format!("{}{{{}}}", key.name(), labels.join(","))))
    }

    fn values(&self, name: &str) -> Vec<f64> {
        self.0.lock().unwrap().get(name).cloned().unwrap_or_default()
    }

    fn sum(&self, name: &str) -> f64 {
        self.values(name).iter().sum()
    }
}

impl Metric {
    fn add(&self, value: f64) {
        self.0.0.lock().unwrap().entry(self.1.clone()).or_default().push(value);
    }
}

impl CounterFn for Metric {
    fn increment(&self, value: u64) {
        self.add(value as f64);
    }
    fn absolute(&self, value: u64) {
        panic!("a counter was set to {value}");
    }
}

impl GaugeFn for Metric {
    fn increment(&self, value: f64) {
        self.add(value);
    }
    fn decrement(&self, value: f64) {
        self.add(-value);
    }
    fn set(&self, value: f64) {
        panic!("a gauge was set to {value}");
    }
}

impl HistogramFn for Metric {
    fn record(&self, value: f64) {
        self.add(value);
    }
}

impl Recorder for Recorded {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.metric(key))
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.metric(key))
    }
    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.metric(key))
    }
}

async fn measures_published_and_consumed_messages(world: &World) {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let transport = world.transport().await;
    let queue = world.work_queue(&transport).await;
    let worker = world.worker().on(|job: Job, context: Context| async move {
        sleep(SECOND).await;
        match (job.number, context.attempt()) {
            (1, 1) => Err(HandlerError::transient("busy")),
            (2, _) => Err(HandlerError::invalid("no such address")),
            _ => Ok(()),
        }
    });
    let _running = worker.start(&transport).await.unwrap();
    queue.submit_all(&jobs(1..=3)).await.unwrap();
    publish(&*transport, Address::queue("job"), Message::new("{")).await;
    sleep(10 * SECOND).await;
    for (outcome, count) in [("acked", 2.0), ("retried", 1.0), ("dead_lettered", 2.0)] {
        let labels = format!(
            "messaging.destination.name=job,messaging.operation.name=process,messaging.system=memory,postrider.outcome={outcome}"
        );
        let name = format!("messaging.client.consumed.messages{{{labels}}}");
        assert_eq!(recorded.sum(&name), count, "{name}");
    }
    let attempts = |error| {
        let labels = "messaging.destination.name=job,messaging.operation.name=process,messaging.system=memory";
        recorded.values(&format!("messaging.process.duration{{{error}{labels}}}"))
    };
    assert_eq!(attempts(""), [1.0; 2]);
    assert_eq!(attempts("error.type=TRANSIENT,"), [1.0]);
    assert_eq!(attempts("error.type=INVALID,"), [1.0]);
    let lag = "postrider.lag{messaging.destination.name=job,messaging.system=memory}";
    assert_eq!(recorded.values(lag).len(), 3);
    let labels =
        "{messaging.destination.name=job,messaging.operation.name=send,messaging.system=memory}";
    assert_eq!(recorded.sum(&format!("messaging.client.sent.messages{labels}")), 3.0);
    let labels = labels.replace("=send", "=send,messaging.operation.type=send");
    let durations = recorded.values(&format!("messaging.client.operation.duration{labels}"));
    assert_eq!(durations.len(), 3);
}

async fn measures_calls(world: &World) {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let transport = world.transport().await;
    let server = RpcServer::new("bank").method_named("charge", |cents: u32, _| async move {
        sleep(SECOND).await;
        if cents > 100 { Err(HandlerError::invalid("too much")) } else { Ok(()) }
    });
    let running = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    for cents in [100, 101] {
        let options = CallOptions::default();
        let result = client.call_named::<_, ()>("bank", "charge", &cents, options).await;
        assert_eq!(result.is_ok(), cents == 100);
    }
    running.stop(SECOND).await;
    for error in ["", "error.type=INVALID,"] {
        let labels = |operation| {
            let queue = "messaging.destination.name=rpc_bank";
            format!(
                "{{{error}{queue},messaging.operation.name={operation},messaging.system=memory}}"
            )
        };
        let called = format!(
            "messaging.client.operation.duration{}",
            labels("call,messaging.operation.type=send")
        );
        assert_eq!(recorded.values(&called).len(), 1);
        let handled = format!("messaging.process.duration{}", labels("process"));
        assert_eq!(recorded.values(&handled).len(), 1);
    }
}

async fn counts_duplicates_that_the_middleware_skips(world: &World) {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let transport = world.transport().await;
    let worker = world.worker().with(Deduplicate::by(|_| Some("same".to_owned())));
    let _running = worker.on(|_: Job, _| async { Ok(()) }).start(&transport).await.unwrap();
    world.submit(&transport, 1..=3).await;
    sleep(10 * SECOND).await;
    let labels =
        "messaging.destination.name=job,messaging.system=memory,postrider.reason=duplicates";
    assert_eq!(recorded.sum(&format!("postrider.skipped.messages{{{labels}}}")), 2.0);
}

async fn counts_sagas(world: &World) {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let order = |_: Saga, cents: u32| async move {
        if cents > 100 { Err(HandlerError::invalid("too much")) } else { Ok(cents) }
    };
    let sagas = Sagas::new(&transport, &store).on("order", order).start().await.unwrap();
    for cents in [99, 100, 101] {
        let result = sagas.run::<u32>("order", &cents.to_string(), &cents).await;
        assert_eq!(result.is_ok(), cents <= 100);
    }
    for (status, count) in [("started", 3.0), ("completed", 2.0), ("compensated", 1.0)] {
        let labels = format!("postrider.saga=order,postrider.status={status}");
        assert_eq!(recorded.sum(&format!("postrider.sagas{{{labels}}}")), count, "{status}");
    }
}

async fn counts_requeued_messages_as_released(world: &World) {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let (transport, gate) = (world.transport().await, Gate::default());
    let running = gate.handle(world.worker()).start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    running.stop(SECOND).await;
    let labels = "messaging.destination.name=job,messaging.operation.name=process,messaging.system=memory,postrider.outcome=released";
    let name = format!("messaging.client.consumed.messages{{{labels}}}");
    assert_eq!(recorded.sum(&name), 1.0);
}

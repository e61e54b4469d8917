//! `/metrics` of the HTTP endpoint.

use std::sync::Arc;

use postrider_patterns::{
    CallOptions, Context, HandlerError, Projection, Recorded, RpcClient, RpcServer, Saga, Sagas,
    Service, Store, Task, WorkQueue, Worker,
    service::{PartSnapshot, ServiceSnapshot},
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    admin::{ANY_PORT, get, get_json},
    support::{Gate, Paid, Patterns, World, eventually, tests},
};

tests! {
    in_real_time:
        metrics_agree_with_health_and_stats_and_contain_all_that_the_dashboard_shows,
        serves_each_metric_and_label_that_the_alert_rules_name;
}

/// Other tests of this process have other queues, because they share the recorder.
const SERVICE: &str = "measured";

#[derive(Serialize, Deserialize)]
struct Measured {
    number: u32,
}

impl Task for Measured {
    const TYPE: &'static str = SERVICE;
}

async fn handle(task: Measured, context: Context) -> Result<(), HandlerError> {
    match (task.number, context.attempt()) {
        (1, 1) => Err(HandlerError::transient("busy")),
        (2, _) => Err(HandlerError::invalid("no such address")),
        _ => Ok(()),
    }
}

/// Returns the value of the first metric with this name and label.
fn value(scrape: &str, name: &str, queue: &str, label: &str) -> u64 {
    let queue = format!("messaging_destination_name=\"{queue}\"");
    let line = scrape.lines().find(|line| {
        line.starts_with(&format!("{name}{{")) && line.contains(&queue) && line.contains(label)
    });
    line.map_or(0, |line| line.rsplit_once(' ').unwrap().1.parse().unwrap())
}

async fn metrics_agree_with_health_and_stats_and_contain_all_that_the_dashboard_shows(
    world: &World,
) {
    let transport = world.transport().await;
    let server = RpcServer::new(SERVICE).method_named("divide", |by: u32, _| async move {
        7_u32.checked_div(by).ok_or_else(|| HandlerError::invalid("by zero"))
    });
    let service = Service::new(SERVICE, &transport).worker(Worker::new(SERVICE).on(handle));
    let running = service.rpc(server).admin(ANY_PORT).start().await.unwrap();
    let queue = WorkQueue::new(&transport).await.unwrap();
    let tasks: Vec<_> = (1..=3).map(|number| Measured { number }).collect();
    queue.submit_all(&tasks).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    // The second call receives the stored reply of the first one.
    for (by, is_ok) in [(1, true), (1, true), (0, false)] {
        let options = CallOptions::default().with_idempotency_key(by.to_string());
        let call = client.call_named::<_, u32>(SERVICE, "divide", &by, options);
        assert_eq!(call.await.is_ok(), is_ok);
    }

    let stats = || running.monitor().health().parts.into_iter().map(|part| part.stats);
    let stats = eventually(
        || stats().collect::<Vec<_>>(),
        |it| (it[0].acked, it[0].retried, it[0].dead_lettered, it[1].acked) == (2, 1, 1, 3),
    );
    let stats = stats.await;
    let address = running.admin_address().unwrap();
    let (_, health) = get_json(address, "/health").await;
    let (_, scrape) = get(address, "/metrics").await.unwrap();
    for (stats, part) in stats.iter().zip(health["parts"].as_array().unwrap()) {
        let queue = part["queue"].as_str().unwrap();
        for (outcome, field, count) in [
            ("acked", "acked", stats.acked),
            ("retried", "retried", stats.retried),
            ("dead_lettered", "dead_lettered", stats.dead_lettered),
            ("released", "released", stats.released),
        ] {
            let label = format!("postrider_outcome=\"{outcome}\"");
            let measured =
                value(&scrape, "messaging_client_consumed_messages_total", queue, &label);
            assert_eq!((measured, part[field].as_u64()), (count, Some(count)), "{queue} {outcome}");
        }
    }
    assert_eq!(stats[1].replayed, 1);
    let label = "postrider_reason=\"replayed\"";
    assert_eq!(value(&scrape, "postrider_skipped_messages_total", "rpc_measured", label), 1);

    let dashboard: Value =
        serde_json::from_str(include_str!("../../../docs/grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    for query in targets.map(|target| target["expr"].as_str().unwrap()) {
        for name in names(query) {
            let is_found =
                [" ", "{", ",", "="].iter().any(|end| scrape.contains(&(name.clone() + end)));
            assert!(is_found, "no {name} for {query} in\n{scrape}");
        }
    }
}

async fn serves_each_metric_and_label_that_the_alert_rules_name(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    world.submit(&transport, 1..=200).await;
    gate.open(1);
    let sagas = Sagas::new(&transport, &store).on("order", |_: Saga, (): ()| async { Ok(()) });
    let projection =
        Projection::new("totals", &store).on(|_: Vec<Recorded<Paid>>, _| async { Ok(()) });
    let service = Service::new("alerted", &transport).worker(gate.handle(world.worker()));
    let service = service.with_sagas(sagas).projection(projection).admin(ANY_PORT);
    let running = service.start().await.unwrap();
    let is_sampled = |snapshot: &ServiceSnapshot| {
        let any = |is_known: fn(&PartSnapshot) -> bool| snapshot.parts.iter().any(is_known);
        snapshot.outbox.is_some()
            && any(|part| part.projection_lag.is_some())
            && any(|part| part.stuck_sagas.is_some())
            && any(|part| {
                part.counters["acked"] > 0
                    && part.queues.iter().any(|it| it.waiting.and(it.dead_letters).is_some())
            })
    };
    eventually(|| running.monitor().snapshot(), is_sampled).await;
    let (_, scrape) = get(running.admin_address().unwrap(), "/metrics").await.unwrap();
    let samples = |metric: &str| {
        let start = format!("{metric}{{");
        scrape.lines().filter(|line| line.starts_with(&start)).collect::<Vec<_>>()
    };
    let (_, waiting) = samples("postrider_queue_waiting_messages")[0].rsplit_once(' ').unwrap();
    assert!(waiting.parse::<u32>().unwrap() > 100, "{scrape}");

    let rules: Vec<_> = include_str!("../../../docs/alerts.yml").split("expr:").skip(1).collect();
    assert!(rules.len() > 10);
    for rule in rules {
        let query = rule.split("for:").next().unwrap().replace("[5m]", "");
        let is_metric = |name: &String| !samples(name).is_empty();
        let (metrics, labels): (Vec<_>, Vec<_>) = names(&query).into_iter().partition(is_metric);
        assert!(!metrics.is_empty(), "no metric for {query} in\n{scrape}");
        let lines = metrics.iter().flat_map(|metric| samples(metric)).collect::<String>();
        // Prometheus adds `job`. A metric without samples is among the labels, and fails here.
        for label in labels.iter().filter(|label| *label != "job") {
            assert!(lines.contains(&format!("{label}=")), "no {label} for {query} in\n{scrape}");
        }
        for kinds in query.split("kind=").skip(1).filter_map(|rest| rest.split('"').nth(1)) {
            for kind in kinds.split('|') {
                assert!(lines.contains(&format!("kind=\"{kind}\"")), "no {kind} in\n{scrape}");
            }
        }
    }
}

/// Returns the metrics and labels in a query.
fn names(query: &str) -> Vec<String> {
    const WORDS: [&str; 7] =
        ["by", "histogram_quantile", "increase", "max", "rate", "sum", "unless"];
    // Without values of labels and time ranges.
    let code: String = query.split('"').step_by(2).collect::<Vec<_>>().join(" ");
    let code = code.replace("[$__rate_interval]", "");
    let names = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_name =
        |name: &&str| name.starts_with(|c: char| c.is_ascii_alphabetic()) && !WORDS.contains(name);
    names.filter(is_name).map(str::to_owned).collect()
}

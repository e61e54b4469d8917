//! The metrics of the program, and the health of the service.

use std::{
    fmt::{self, Write},
    sync::OnceLock,
    thread,
    time::Duration,
};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use super::gauges::{self, escaped, head};
use crate::{
    service::{PartHealth, PartState, ServiceHealth, ServiceSnapshot},
    telemetry::{self, metrics::without_id},
};

/// Upper bounds in seconds. OpenTelemetry recommends those up to 10 seconds.
const BUCKETS: [f64; 17] = [
    0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 30.0, 60.0,
    300.0,
];

/// Limits the memory of histograms that are not scraped.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Installs a recorder for the whole program, unless it has one.
pub(super) fn recorder() -> Option<&'static PrometheusHandle> {
    static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();
    let install = || {
        let builder = ["messaging", "postrider"].into_iter().try_fold(
            PrometheusBuilder::new().with_recommended_naming(true),
            |builder, prefix| {
                builder.set_buckets_for_metric(Matcher::Prefix(prefix.to_owned()), &BUCKETS)
            },
        );
        let recorder = builder.ok()?.build_recorder();
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder).ok()?;
        telemetry::metrics::describe();
        let upkeep = handle.clone();
        // A thread, because the runtime of this service may end before the program.
        let keep_up = move || loop {
            thread::sleep(UPKEEP_INTERVAL);
            upkeep.run_upkeep();
        };
        thread::Builder::new().name("metrics upkeep".to_owned()).spawn(keep_up).ok()?;
        Some(handle)
    };
    RECORDER.get_or_init(install).as_ref()
}

pub(super) fn text(snapshot: &ServiceSnapshot, health: &ServiceHealth) -> String {
    let mut text = recorder().map_or_else(
        || "# The program has another recorder, which exports its metrics.\n".to_owned(),
        PrometheusHandle::render,
    );
    let _written =
        write(&mut text, &snapshot.service, health).and(gauges::write(&mut text, snapshot));
    text
}

fn write(text: &mut String, service: &str, health: &ServiceHealth) -> fmt::Result {
    let service = escaped(service);
    let is_consuming = |part: &PartHealth| matches!(part.state, PartState::Consuming);
    head(text, "messages_unsettled", "Messages that are being handled.")?;
    for part in &health.parts {
        part_line(text, "messages_unsettled", &service, part, part.unsettled)?;
    }
    head(text, "part_up", "Whether the part consumes (1 or 0).")?;
    for part in &health.parts {
        part_line(text, "part_up", &service, part, is_consuming(part).into())?;
    }
    head(text, "service_live", "Whether the service works without a restart (1 or 0).")?;
    let is_live = u8::from(health.is_live());
    writeln!(text, r#"postrider_service_live{{service="{service}"}} {is_live}"#)?;
    let help = "Whether all parts consume and the connection is open (1 or 0).";
    head(text, "service_ready", help)?;
    let is_ready = u8::from(health.is_ready());
    writeln!(text, r#"postrider_service_ready{{service="{service}"}} {is_ready}"#)
}

fn part_line(
    text: &mut String,
    name: &str,
    service: &str,
    part: &PartHealth,
    value: u64,
) -> fmt::Result {
    let (part, queue) = (escaped(&part.part), escaped(&without_id(&part.queue)));
    let labels = format!(r#"service="{service}",part="{part}",queue="{queue}""#);
    writeln!(text, "postrider_{name}{{{labels}}} {value}")
}

#[cfg(test)]
mod tests {
    use postrider_core::ConnectionState;

    use super::*;
    use crate::{RunStats, service::ServicePhase};

    #[test]
    fn each_gauge_has_a_header_and_a_line_for_each_part() {
        let part = |name: &str, state| PartHealth {
            part: name.to_owned(),
            queue: "a\\b\"c\nd".to_owned(),
            state,
            stats: RunStats::default(),
            unsettled: 2,
            problem: None,
        };
        let health = ServiceHealth {
            node: None,
            connect_error: None,
            is_refused: false,
            has_closed_store: false,
            phase: ServicePhase::Running,
            connection: ConnectionState::Connected,
            missing: Vec::new(),
            degraded: Vec::new(),
            vanished: Vec::new(),
            problems: Vec::new(),
            parts: vec![part("worker a", PartState::Consuming), part("b", PartState::Stalled)],
        };
        let mut text = String::new();
        write(&mut text, "mail", &health).unwrap();
        let labels = |part: &str| format!(r#"{{service="mail",part="{part}",queue="a\\b\"c\nd"}}"#);
        let unsettled = format!("postrider_messages_unsettled{} 2\n", labels("worker a"));
        assert!(text.contains(&unsettled), "{text}");
        assert!(text.contains(&format!("postrider_part_up{} 1\n", labels("worker a"))));
        assert!(text.contains(&format!("postrider_part_up{} 0\n", labels("b"))));
        assert!(text.contains("postrider_service_ready{service=\"mail\"} 0\n"));
        let count = |what: &str| text.lines().filter(|line| line.starts_with(what)).count();
        assert_eq!((count("# HELP "), count("# TYPE ")), (4, 4));
        assert_eq!(count("postrider_"), 2 * 2 + 2);
    }
}

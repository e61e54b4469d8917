//! Reads from the broker what instances report late, or not at all when they are down.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use postrider_core::QueueInfo;
use tokio::time::{Instant, sleep_until};

use super::Overview;
use crate::service::remote::wire::Link;

/// A queue on a dead node occupies one of them until the deadline.
const CONCURRENT_LOOKUPS: usize = 32;

/// Updates the counts of queues, and the pauses of stopped services. What the broker has not answered at `deadline` remains.
pub(super) async fn look_up(link: &Link, overview: &mut Overview, deadline: Instant) {
    let marker = |service: &str, part: &str| link.pause_marker(service, part).name.into_owned();
    let mut names = BTreeSet::new();
    for queue in &overview.queues {
        names.insert(queue.name.clone());
        names.extend(queue.dead_letter_queue.clone());
    }
    for service in overview.services.iter().filter(|it| it.instances.is_empty()) {
        let parts = service.parts.iter().filter(|part| part.can_pause);
        names.extend(parts.map(|part| marker(&service.name, &part.name)));
    }
    let found = queue_infos(link, names, deadline).await;
    for queue in &mut overview.queues {
        if let Some(info) = found.get(&queue.name) {
            (queue.waiting, queue.consumers) = (Some(info.ready), Some(info.consumers));
        }
        if let Some(info) = queue.dead_letter_queue.as_ref().and_then(|name| found.get(name)) {
            // A tool holds dead letters while it reads them.
            queue.dead_letters = Some(info.ready.saturating_add(info.unsettled.unwrap_or(0)));
        }
    }
    for service in &mut overview.services {
        for part in &mut service.parts {
            part.is_paused |= found.contains_key(&marker(&service.name, &part.name));
            let infos = part.queues.iter().filter_map(|queue| found.get(queue));
            let waiting = infos.map(|info| info.ready).reduce(u64::saturating_add);
            // The backlog of sagas is in their store.
            if part.name != "sagas" {
                let parked = part.parked_tasks.unwrap_or(0);
                part.backlog = waiting.map(|it| it.saturating_add(parked)).or(part.backlog);
            }
        }
    }
}

async fn queue_infos(
    link: &Link,
    names: BTreeSet<String>,
    deadline: Instant,
) -> BTreeMap<String, QueueInfo> {
    let look_up = |name: String| async move {
        let info = link.transport.queue_info(&name).await.ok()??;
        Some((name, info))
    };
    let lookups = stream::iter(names).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS);
    let found: Vec<_> = lookups.take_until(sleep_until(deadline)).collect().await;
    found.into_iter().flatten().collect()
}

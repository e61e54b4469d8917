//! Surveys and pauses through the broker.

pub(crate) mod entities;
pub(crate) mod pauses;
pub(crate) mod stores;
pub(crate) mod surveys;

use std::sync::Arc;

use postrider_core::{Env, Transport};
use postrider_patterns::{
    Changes, RunningService, Store,
    operations::{Fleet, Overview},
    service::ProblemKind,
    store::EventRecord,
};

use crate::support::{TIMEOUT, World, eventually_async};

/// A fleet that waits for slow instances on a busy machine.
async fn fleet(world: &World) -> Fleet {
    Fleet::new(&world.transport().await).timeout(TIMEOUT / 4)
}

async fn survey_until(fleet: &Fleet, is_expected: impl Fn(&Overview) -> bool) -> Overview {
    eventually_async(async || fleet.survey().await.unwrap(), is_expected).await
}

/// Waits until `count` instances of all services answer.
async fn instances(fleet: &Fleet, count: usize) -> Overview {
    let answered = |it: &Overview| it.services.iter().map(|it| it.instances.len()).sum::<usize>();
    survey_until(fleet, |overview| answered(overview) == count).await
}

/// Stops the only instance after it has described its service.
async fn stop_described(world: &World, transport: &Arc<dyn Transport>, running: RunningService) {
    let catalogue = world.name("postrider.operations.catalogue");
    let is_described = |ready, consumers| ready > 0 && consumers == 0;
    crate::wait_for_queue(transport, &catalogue, is_described).await;
    running.stop().await;
}

fn kinds(overview: &Overview) -> Vec<ProblemKind> {
    overview.problems.iter().map(|problem| problem.kind).collect()
}

async fn store_event(store: &Arc<dyn Store>, env: &Env) {
    let event = EventRecord {
        stream: "order/1".into(),
        version: 1,
        id: env.new_id(),
        event_type: "order.created".into(),
        type_version: 1,
        time: env.timestamp(),
        data: r#"{"order": 1}"#.into(),
        origin: None,
    };
    store.commit(Changes::new().event(event)).await.unwrap();
}

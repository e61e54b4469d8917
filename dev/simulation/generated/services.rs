//! The two services, with their downtimes.

use std::{future::pending, sync::Arc};

use postrider::prelude::*;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    function,
    handlers::{perform, undo},
    ledger::{Span, World},
    messages::{Account, Brief, Lasting, Root, Run, ServedJob, Undo},
    plan::{LONG_DOWNTIME, Service},
};

/// Of sagas. It is the default.
pub(crate) const LEASE: Duration = Duration::from_secs(10);

const BRIEF_TIME: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct Release {
    world: Arc<World>,
    has_other_types: bool,
}

impl Release {
    fn output(&self, usual: Value) -> Value {
        if self.has_other_types { json!({ "changed": usual }) } else { usual }
    }
}

pub(crate) fn service(
    world: &Arc<World>,
    service: Service,
    post: &Postrider,
) -> ServiceBuilder<impl Sized + use<>> {
    let plan = &world.plan;
    let has_other_types = plan.deploy_at.is_some_and(|at| world.elapsed() >= at);
    let release = Release { world: Arc::clone(world), has_other_types };
    let builder = match service {
        Service::Parents => {
            post.service("parents").state(release).saga_fn(root).saga_event::<Brief>(BRIEF_TIME)
        }
        Service::Others => post
            .service("others")
            .state(release)
            .saga_fn(child)
            .saga_fn(account)
            .task(task)
            .method(call)
            .method(async |State(it): State<Release>, Undo(key): Undo| undo(&it.world, &key))
            .server("others", |it| {
                plan.retention.into_iter().fold(it, postrider::RpcServer::idempotency_retention)
            }),
    };
    builder
        .saga_event::<Lasting>(4 * LONG_DOWNTIME)
        .sagas(|it| plan.retention.into_iter().fold(it, postrider::Sagas::retention))
        .sagas(|it| it.lease(LEASE).hold_failures(plan.hold_time))
}

/// Runs an instance except in its downtimes, until `stop`. Each start has a new client, with a guard that is dropped at its end.
pub(crate) async fn supervise<G, F: Future<Output = (Postrider, G)>>(
    world: Arc<World>,
    name: Service,
    connect: impl Fn() -> F,
    stop: impl Future<Output = ()>,
) {
    let mut stop = Box::pin(stop);
    let mut downtimes: Vec<_> =
        world.plan.downtimes.iter().filter(|it| it.service == name).collect();
    downtimes.sort_by_key(|it| it.start);
    loop {
        let next = downtimes.iter().find(|it| it.end > world.elapsed());
        if let Some(downtime) = next.filter(|it| it.start <= world.elapsed()) {
            world.wait_until(downtime.end).await;
            continue;
        }
        let (post, _is_alive) = connect().await;
        let Ok(running) = Box::pin(service(&world, name, &post).start()).await else {
            sleep(Duration::from_secs(1)).await;
            continue;
        };
        let goes_down = async {
            let Some(downtime) = next else { return pending().await };
            world.wait_until(downtime.start).await;
            downtime.is_crash
        };
        tokio::select! {
            biased;
            () = &mut stop => return drop(running.stop().await),
            is_crash = goes_down => if !is_crash {
                running.stop().await;
            },
        }
    }
}

async fn root(
    State(it): State<Release>,
    saga: Saga,
    Root(run): Root,
) -> Result<Vec<String>, HandlerError> {
    function::run(it.world, saga, run).await
}

/// A `Child` with another output in each release.
#[derive(serde::Serialize, serde::Deserialize, Saga)]
#[saga("child", output = Value)]
struct AnyChild(Run);

async fn child(
    State(it): State<Release>,
    saga: Saga,
    AnyChild(run): AnyChild,
) -> Result<Value, HandlerError> {
    let kept = function::run(Arc::clone(&it.world), saga, run).await?;
    Ok(it.output(kept.into()))
}

async fn account(
    State(it): State<Release>,
    saga: Saga,
    input: Account,
) -> Result<(), HandlerError> {
    function::account(it.world, saga, input).await
}

async fn call(State(it): State<Release>, ServedJob(job): ServedJob) -> Result<Value, HandlerError> {
    perform(&it.world, &job).await.map(|()| it.output(1.into()))
}

async fn task(
    State(it): State<Release>,
    post: Postrider,
    ServedJob(job): ServedJob,
) -> Result<Value, HandlerError> {
    let world = &it.world;
    let _running = world.enter_handler(&job.key);
    perform(world, &job).await?;
    let span = Span { earliest: world.now(), latest: None };
    world.ledger().ends.entry(job.key.clone()).or_insert(span);
    // When this returns, the store has the end of the task.
    let output = post.commit_reply(Changes::new(), it.output(1.into())).await?;
    world.ledger().ends.entry(job.key).and_modify(|it| it.latest = Some(world.now()));
    Ok(output)
}

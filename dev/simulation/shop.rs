//! The service, written as the manual shows it.

use std::sync::Arc;

use futures_util::future::join_all;
use postrider::{
    Subscription, TaskWithResult, Worker, middleware::Deduplicate, prelude::*, schedule::Missed,
    store::ItemChange,
};
use postrider_testkit::simulation::Process;

use crate::{
    history::{History, Instance, OnDrop, Role},
    messages::{Beat, Booked, Bulk, Chore, JOBS, Job, JobV2, Moved, MovedV2, Numbered, Step},
    plan::{By, Feature, Rule, SECOND, TICK_INTERVAL},
    sender,
};

/// The kind of the items that handlers commit with their replies. Their keys are the indices of their runs.
pub(crate) const EFFECT: &str = "effect";

pub(crate) const PARTITIONS: u32 = 2;

type Shop = ServiceBuilder<Arc<History>>;
type Known = State<Arc<History>>;

pub(crate) async fn main(history: Arc<History>, process: Process) {
    let post = Postrider::new(process.transport()).with_store(process.store());
    let plan = &history.plan;
    let is_new_release =
        process.is_new_release() || (plan.has_canary && process.name() == "shop-1");
    let service = loop {
        let shop = match is_new_release {
            true if plan.has(Feature::Versioned) => shop::<JobV2, MovedV2>(&post, &history),
            true if plan.has(Feature::Renamed) => shop::<Chore, Booked>(&post, &history),
            _ => shop::<Job, Moved>(&post, &history),
        };
        match shop.start().await {
            Ok(service) => break service,
            Err(error) => assert!(error.is_retryable(), "the service cannot start: {error}"),
        }
        tokio::time::sleep(SECOND).await;
    };
    let instance = Instance { is_new_release, monitor: service.monitor() };
    history.facts().instances.insert(process.name().to_owned(), instance);
    history.facts().first_start.get_or_insert(history.now());
    let _gone = OnDrop(|| drop(history.facts().instances.remove(process.name())));
    let running = service.run_until(async {
        process.stopped().await;
        history.facts().instances.remove(process.name());
    });
    tokio::select! {
        biased;
        _report = running => {}
        () = sender::start_sagas(&history, &process, &post) => {}
    }
}

fn shop<T, E>(post: &Postrider, history: &Arc<History>) -> Shop
where
    T: Numbered + TaskWithResult<Output = usize>,
    E: Numbered + Event,
{
    let plan = &history.plan;
    let retry = RetryPolicy::default().with_immediate(1).with_delayed(7);
    let retry = retry.with_delay(SECOND, 2.0, 4 * SECOND);
    let prefetch =
        (plan.has_low_prefetch && plan.concurrency < 16).then_some(plan.concurrency as u16);
    let with_prefetch = |it| {
        prefetch
            .into_iter()
            .fold(it, |it: Subscription, few| it.concurrency(few.into()).prefetch(few))
    };
    let mut shop = post.service("shop").state(Arc::clone(history));
    if plan.has(Feature::Batched) {
        shop = shop.batch(BatchLimits::new(plan.concurrency.min(3), SECOND / 4), bulk);
    }
    if plan.has(Feature::Scheduled) {
        let schedule = Schedule::every("beat", TICK_INTERVAL).missed(Missed::RunUpTo(100));
        shop = shop
            .task(beat)
            .schedule(schedule.submit(|tick| Beat(Some(tick.time))))
            .run_time_schedules();
    }
    shop = shop.worker(JOBS, |worker| {
        let known = Arc::clone(history);
        let post = post.clone();
        let handler =
            move |task: T, context| job(Arc::clone(&known), post.clone(), task.number(), context);
        let worker = worker.on_result(handler).concurrency(plan.concurrency).retry(retry.clone());
        let worker = prefetch.into_iter().fold(worker, Worker::prefetch);
        plan.limits.iter().fold(worker, |worker, rule| limited::<T>(worker, *rule, history))
    });
    if plan.has(Feature::Events) {
        let once = Deduplicate::by_message_id().durable(post.store().expect("a store"));
        shop = shop.event_in("audit", audit::<E>);
        shop = shop.subscription("audit", |it| {
            with_prefetch(it).unordered().with(once).retry(retry.clone())
        });
    }
    if plan.has(Feature::Ordered) {
        shop = shop.event_in("ledger", book::<E>);
        shop = shop
            .subscription("ledger", |it| with_prefetch(it).ordered_by_key(PARTITIONS).retry(retry));
    }
    if plan.has(Feature::Calls) || plan.has(Feature::Sagas) {
        shop = shop.method(step);
    }
    if plan.has(Feature::Sagas) {
        shop = shop.saga_fn(order);
    }
    shop
}

fn limited<T: Numbered + Task>(worker: Worker, rule: Rule, history: &Arc<History>) -> Worker {
    let mut limit =
        rule.period.map_or(Limit::at_once(rule.tasks), |period| Limit::per(rule.tasks, period));
    if rule.by != By::All {
        let known = Arc::clone(history);
        let key = move |number: usize| rule.key(&known.plan.items[number]);
        let of_bulk = key.clone();
        limit = limit.by(move |task: &T| key(task.number())).named(format!("{:?}", rule.by));
        if history.plan.has(Feature::Batched) {
            limit = limit.by(move |task: &Bulk| of_bulk(task.number()));
        }
    }
    worker.limit(limit)
}

fn effect(run: usize) -> Changes {
    Changes::new().item(ItemChange::put(EFFECT, run.to_string(), ""))
}

async fn job(
    history: Arc<History>,
    post: Postrider,
    number: usize,
    context: Context,
) -> Result<usize, HandlerError> {
    let run = history.work(number, Role::Worker, &context).await?;
    match history.plan.items[number].commits() {
        true => post.within(&context).commit_reply(effect(run), run).await,
        false => Ok(run),
    }
}

async fn bulk(
    State(history): Known,
    batch: Batch<Bulk>,
) -> Result<Vec<Result<(), HandlerError>>, HandlerError> {
    let (tasks, contexts) = batch.into_parts();
    let work = async |(task, context): (&Bulk, &Context)| {
        history.work(task.number(), Role::Worker, context).await.map(drop)
    };
    let runs: Vec<_> = tasks.iter().zip(&contexts).map(work).collect();
    Ok(join_all(runs).await)
}

async fn beat(
    State(history): Known,
    Beat(time): Beat,
    context: Context,
) -> Result<(), HandlerError> {
    let id = context.message_id().expect("an ID").to_owned();
    history.facts().ticks.push((time.is_none(), time.or(context.tick()).expect("a time"), id));
    Ok(())
}

async fn audit<E: Numbered>(
    State(history): Known,
    post: Postrider,
    event: E,
    context: Context,
) -> Result<(), HandlerError> {
    let run = history.work(event.number(), Role::Audit, &context).await?;
    post.commit_reply(effect(run), ()).await
}

async fn book<E: Numbered>(
    State(history): Known,
    event: E,
    context: Context,
) -> Result<(), HandlerError> {
    history.work(event.number(), Role::Ledger, &context).await.map(drop)
}

async fn step(
    State(history): Known,
    post: Postrider,
    Step(number, role): Step,
    context: Context,
) -> Result<usize, HandlerError> {
    let run = history.work(number, role, &context).await?;
    post.commit_reply(effect(run), run).await
}

#[derive(serde::Serialize, serde::Deserialize, Saga)]
#[saga("order")]
pub(crate) struct Order(pub(crate) usize);

async fn order(saga: Saga, Order(number): Order) -> Result<(), HandlerError> {
    for (action, undo) in [(Role::Reserve, Role::Release), (Role::Pay, Role::Refund)] {
        let step = saga.request(&Step(number, action)).undo(&Step(number, undo));
        // With the short timeout, slow steps commit after the saga has given up.
        step.timeout(if number.is_multiple_of(3) { SECOND / 2 } else { 10 * SECOND }).await?;
        saga.sleep(SECOND).await;
    }
    Ok(())
}

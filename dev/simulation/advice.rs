//! Follows the manual's advice on the order of effects while processes are killed. The orders that it warns of must fail.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider::{
    CancelOutcome, StoredStatus,
    middleware::Deduplicate,
    prelude::*,
    saga::SagaStatus,
    store::{ItemChange, ItemQuery},
};
use postrider_testkit::simulation::{Fault, Simulation, Site};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    applied::{note, note_if},
    plan::SECOND,
    seeds::Seeds,
};

const ORDERS: Range<u32> = 0..8;
const PAUSE: Duration = Duration::from_millis(250);

const REDELIVERED: &str = "a handler runs again after a kill";
const INTERRUPTED: &str = "a running task is cancelled";
const TOO_LATE: &str = "a cancellation comes too late";
const IN_TIME: &str = "a cancellation comes in time";

/// The kind of the items that handlers commit. Each holds the number of its order.
const ROW: &str = "row";

#[derive(Serialize, Deserialize, Task, Event, Saga)]
#[task("order")]
#[event("order")]
#[saga("order")]
struct Order(u32);

#[derive(Serialize, Deserialize, Task)]
#[task("mail", stored)]
struct Mail(u32);

/// Another system. It outlives the processes, and recognizes idempotency keys.
#[derive(Clone, Default)]
struct Mailer(Arc<Mutex<BTreeMap<String, u32>>>);

impl Mailer {
    /// Takes time before and after the effect, as a call over a network does.
    async fn send(&self, order: u32, key: impl ToString) {
        sleep(PAUSE / 2).await;
        self.0.lock().unwrap().insert(key.to_string(), order);
        sleep(PAUSE / 2).await;
    }

    fn sent(&self) -> Vec<u32> {
        sorted(self.0.lock().unwrap().values().copied())
    }
}

type Shop = ServiceBuilder<Mailer>;
type Handled = Result<(), HandlerError>;

fn sorted(orders: impl Iterator<Item = u32>) -> Vec<u32> {
    let mut orders: Vec<_> = orders.collect();
    orders.sort_unstable();
    orders
}

fn id_of(context: &Context) -> &str {
    context.message_id().expect("an ID")
}

/// Each run writes another row, so a repeated commit shows.
fn row(order: u32, context: &Context) -> Changes {
    note_if(context.attempt() > 1, REDELIVERED);
    let key = context.env().new_id().to_string();
    Changes::new().item(ItemChange::put(ROW, key, vec![order as u8]))
}

fn stored() -> SubmitOptions {
    SubmitOptions::default().stored()
}

async fn start(site: &Site, handlers: fn(Shop, &Postrider) -> Shop) -> (Postrider, Mailer) {
    let mailer = Mailer::default();
    let state = mailer.clone();
    site.services("shop", 2, move |process| {
        let post = Postrider::new(process.transport()).with_store(process.store());
        handlers(post.service("shop").state(state.clone()), &post).start()
    })
    .await;
    let web = site.client("web").await;
    (Postrider::new(web.transport()).with_store(web.store()), mailer)
}

/// Submits the orders, and returns those that have a row and those that have a mail.
async fn place_orders(
    site: &Site,
    options: SubmitOptions,
    handlers: fn(Shop, &Postrider) -> Shop,
) -> (Vec<u32>, Vec<u32>) {
    let (post, mailer) = start(site, handlers).await;
    for order in ORDERS {
        post.submit_with(&Order(order), options.clone()).await.expect("a broker");
        sleep(PAUSE).await;
    }
    site.settle().await;
    (rows(site).await, mailer.sent())
}

async fn rows(site: &Site) -> Vec<u32> {
    let rows = site.store().items(&ItemQuery::new(ROW, 100)).await.expect("a store");
    sorted(rows.iter().map(|it| it.data[0].into()))
}

fn assert_once(effects: &[u32], effect: &str) {
    for order in ORDERS {
        let count = effects.iter().filter(|it| **it == order).count();
        assert!(count > 0, "a {effect} is lost: {effects:?}");
        assert!(count < 2, "a {effect} is repeated: {effects:?}");
    }
}

async fn saves_and_mails_once(site: &Site, handlers: fn(Shop, &Postrider) -> Shop) {
    let (rows, mails) = place_orders(site, stored(), handlers).await;
    assert_once(&rows, "row");
    assert_once(&mails, "mail");
}

fn kills() -> Simulation {
    Simulation::new().faults(&[Fault::Kill]).duration(2 * SECOND)
}

fn holds(checks: &[&'static str], scenario: impl AsyncFn(Site) + Copy + Sync) {
    // The first seed aims its kills between the effects and their records.
    Seeds::new(0..20, &[0]).never_replaced().run(&kills(), checks, scenario);
}

/// Stops at the first seed that fails.
fn fails_with(cause: &str, scenario: impl AsyncFn(Site)) {
    let mut failures = (0..500).flat_map(|seed| kills().seeds(seed..seed + 1).failures(&scenario));
    let (seed, why) = failures.next().expect("a seed that fails");
    assert!(why.contains(cause), "seed {seed}: {why}");
}

async fn mail(State(mailer): State<Mailer>, Mail(order): Mail, context: Context) -> Handled {
    note_if(context.attempt() > 1, REDELIVERED);
    mailer.send(order, id_of(&context)).await;
    Ok(())
}

#[test]
fn mail_after_the_commit_is_lost() {
    async fn handle(mailer: State<Mailer>, post: Postrider, order: Order, it: Context) -> Handled {
        post.commit_reply(row(order.0, &it), ()).await?;
        mailer.send(order.0, id_of(&it)).await;
        Ok(())
    }
    fails_with("a mail is lost", async |site| {
        saves_and_mails_once(&site, |shop, _| shop.task(handle)).await;
    });
}

#[test]
fn mail_with_a_key_before_the_commit_is_sent_once() {
    async fn handle(mailer: State<Mailer>, post: Postrider, order: Order, it: Context) -> Handled {
        mailer.send(order.0, id_of(&it)).await;
        post.commit_reply(row(order.0, &it), ()).await
    }
    holds(&[REDELIVERED], async |site| {
        saves_and_mails_once(&site, |shop, _| shop.task(handle)).await;
    });
}

#[test]
fn mail_in_a_committed_task_is_sent_once() {
    async fn handle(post: Postrider, Order(order): Order, context: Context) -> Handled {
        let (_id, mail) = post.submit_on_commit(&Mail(order), SubmitOptions::default()).await?;
        post.commit_reply(row(order, &context).and(mail), ()).await
    }
    holds(&[REDELIVERED], async |site| {
        saves_and_mails_once(&site, |shop, _| shop.task(handle).task(mail)).await;
    });
}

fn deduplicated(shop: Shop, post: &Postrider) -> Shop {
    let once = Deduplicate::by_message_id().durable(post.store().expect("a store"));
    shop.worker(Order::QUEUE, |worker| worker.with(once))
}

#[test]
fn deduplication_alone_repeats_a_row() {
    async fn handle(post: Postrider, Order(order): Order, context: Context) -> Handled {
        Ok(post.commit(row(order, &context)).await?)
    }
    fails_with("a row is repeated", async |site| {
        let handlers = |shop: Shop, post: &Postrider| deduplicated(shop.task(handle), post);
        assert_once(&place_orders(&site, SubmitOptions::default(), handlers).await.0, "row");
    });
}

#[test]
fn a_deduplicated_batch_that_commits_its_completions_writes_each_row_once() {
    async fn handle(post: Postrider, batch: Batch<Order>) -> Handled {
        let mut changes = Changes::new();
        for (order, context) in batch.iter().zip(batch.contexts()) {
            changes = changes.and(context.completion().await?.reply(&())?);
            changes = changes.and(row(order.0, context));
        }
        Ok(post.commit(changes).await?)
    }
    holds(&[REDELIVERED], async |site| {
        let handlers = |shop: Shop, post: &Postrider| {
            deduplicated(shop.batch(BatchLimits::new(3, 2 * PAUSE), handle), post)
        };
        assert_once(&place_orders(&site, SubmitOptions::default(), handlers).await.0, "row");
    });
}

#[test]
fn a_follow_up_with_the_unique_key_of_its_task_runs() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("next", queue = "order", stored)]
    struct Next(u32);

    async fn handle(post: Postrider, Order(order): Order) -> Handled {
        let (_id, next) = post.submit_on_commit(&Next(order), stored().unique("key")).await?;
        sleep(PAUSE).await;
        post.commit_reply(next, ()).await
    }
    async fn next(mailer: State<Mailer>, Next(order): Next, context: Context) -> Handled {
        mail(mailer, Mail(order), context).await
    }
    kills().seeds(0..1).run(async |site| {
        let (post, mailer) = start(&site, |shop, _| shop.task(handle).task(next)).await;
        let id = post.submit_with(&Order(0), stored().unique("key")).await.expect("a broker");
        site.settle().await;
        assert_eq!(post.status(&id).await.expect("a store").status, StoredStatus::Done);
        assert_eq!(mailer.sent().first(), Some(&0));
    });
}

#[test]
fn a_run_until_idle_leaves_nothing_that_was_submitted_before() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("next", unique_until_started = |task| task.0)]
    struct Next(u32);

    async fn handle(post: Postrider, Order(order): Order, context: Context) -> Handled {
        let (_id, next) = post.submit_on_commit(&Next(order), SubmitOptions::default()).await?;
        sleep(PAUSE).await;
        post.commit_reply(next.and(row(order, &context)), ()).await
    }
    async fn next(mailer: State<Mailer>, Next(order): Next, context: Context) -> Handled {
        mail(mailer, Mail(order), context).await
    }
    kills().seeds(0..10).run(async |site| {
        let (mailer, submitted) = (Mailer::default(), Arc::new(Mutex::new(Vec::new())));
        let state = (mailer.clone(), submitted.clone());
        site.services("shop", 1, move |process| {
            let post = Postrider::new(process.transport()).with_store(process.store());
            let (mailer, submitted) = state.clone();
            let batches = move |_shutdown| async move {
                loop {
                    let due = submitted.lock().unwrap().clone();
                    let shop = post.service("shop").state(mailer.clone()).task(handle).task(next);
                    shop.run_until_idle().await?.check()?;
                    let sent = mailer.sent();
                    assert!(due.iter().all(|it| sent.contains(it)), "{due:?}, but only {sent:?}");
                    sleep(SECOND).await;
                }
            };
            postrider::Service::new("cron", process.transport())
                .background("batches", batches)
                .start()
        })
        .await;
        let web = site.client("web").await;
        let post = Postrider::new(web.transport()).with_store(web.store());
        for order in ORDERS {
            post.submit_with(&Order(order), stored()).await.expect("a broker");
            submitted.lock().unwrap().push(order);
            sleep(2 * PAUSE).await;
        }
        site.settle().await;
        sleep(60 * SECOND).await;
        assert_once(&rows(&site).await, "row");
        assert_once(&mailer.sent(), "mail");
    });
}

/// Submits a mail for each order that waits or runs, and lets the handler of the order replace it.
async fn replaces_mails(site: &Site, handlers: fn(Shop, &Postrider) -> Shop) {
    let (post, _) = start(site, handlers).await;
    for order in ORDERS {
        let options = stored().with_id(mail_id(order).to_string());
        let options = options.with_delay(3_600 * SECOND * (order % 2));
        post.submit_with(&Mail(order), options).await.expect("a broker");
        post.submit_with(&Order(order), stored()).await.expect("a broker");
        sleep(PAUSE).await;
    }
    site.settle().await;
    assert_once(&rows(site).await, "row");
}

fn mail_id(order: u32) -> TaskId<Mail> {
    format!("mail-{order}").into()
}

/// Its commit fails after a cancellation.
async fn slow_mail(post: Postrider, Mail(order): Mail, context: Context) -> Handled {
    sleep(SECOND).await;
    post.commit_reply(row(order, &context), ()).await
}

#[test]
fn replacing_only_after_the_outcome_cancelled_loses_a_running_task() {
    async fn handle(post: Postrider, Order(order): Order) -> Handled {
        if post.cancel(&mail_id(order)).await? != CancelOutcome::Cancelled {
            return Ok(());
        }
        let (_id, new) = post.submit_on_commit(&Mail(order), stored()).await?;
        post.commit_reply(new, ()).await
    }
    fails_with("a row is lost", async |site| {
        replaces_mails(&site, |shop, _| shop.task(handle).task(slow_mail)).await;
    });
}

#[test]
fn a_task_that_is_replaced_after_its_end_runs_once() {
    async fn handle(post: Postrider, Order(order): Order) -> Handled {
        let outcome = post.cancel(&mail_id(order)).await?;
        if post.wait(&mail_id(order)).await?.status != StoredStatus::Cancelled {
            return Ok(());
        }
        note_if(outcome != CancelOutcome::Cancelled, INTERRUPTED);
        let (_id, new) = post.submit_on_commit(&Mail(order), stored()).await?;
        post.commit_reply(new, ()).await
    }
    holds(&[INTERRUPTED], async |site| {
        replaces_mails(&site, |shop, _| shop.task(handle).task(slow_mail)).await;
    });
}

/// Cancels each saga at another point. Only those that complete may publish their event.
async fn announces_completed_sagas(site: &Site, handlers: fn(Shop, &Postrider) -> Shop) {
    let (post, mailer) = start(site, handlers).await;
    for order in ORDERS {
        let saga = post.saga::<Order>(order.to_string());
        saga.start(&Order(order)).await.expect("a store");
        sleep(PAUSE + PAUSE * order / 16).await;
        note(if saga.cancel("withdrawn").await.is_ok() { IN_TIME } else { TOO_LATE });
    }
    site.settle().await;
    let mut completed = Vec::new();
    for order in ORDERS {
        let saga = post.saga::<Order>(order.to_string()).status().await.expect("a store");
        completed.extend((saga.status == SagaStatus::Completed).then_some(order));
    }
    assert_eq!(mailer.sent(), completed, "the events are not those of the completed sagas");
}

async fn announce(mailer: State<Mailer>, Order(order): Order, context: Context) -> Handled {
    mail(mailer, Mail(order), context).await
}

#[test]
fn a_saga_that_publishes_last_announces_only_its_success() {
    async fn run(saga: Saga, order: Order) -> Handled {
        saga.sleep(PAUSE).await;
        saga.publish(&order).await
    }
    holds(&[IN_TIME, TOO_LATE], async |site| {
        announces_completed_sagas(&site, |shop, _| shop.saga_fn(run).event(announce)).await;
    });
}

#[test]
fn a_saga_that_publishes_after_its_pivot_announces_only_its_success() {
    async fn run(saga: Saga, order: Order) -> Handled {
        saga.sleep(PAUSE).await;
        saga.pivot().publish(&order).await;
        Ok(())
    }
    holds(&[IN_TIME, TOO_LATE], async |site| {
        announces_completed_sagas(&site, |shop, _| shop.saga_fn(run).event(announce)).await;
    });
}

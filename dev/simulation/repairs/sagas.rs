//! Neither a bad deploy nor the loss of the broker undoes a saga.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use postrider::{
    DeadLetters, ErrorKind,
    core::Env,
    dead_letters::{DeadLetterFilter, RedriveOptions},
    operations::{ChangeLog, ChangeRecord, Reconciliation, RepairOptions, SagaRepair},
    prelude::*,
    saga::{SagaFilter, SagaQuery, SagaStatus},
    store::{Restore, Restored},
};
use postrider_testkit::simulation::Site;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{DURATION, client, dawdle, insist, observer, run};
use crate::{applied::note_if, plan::SECOND};

const RETRIED: &str = "a held saga is retried";
const PAUSED: &str = "a saga is paused before its task";
const PURGED: &str = "the broker loses a task";

const ORDERS: Range<u32> = 0..6;

#[derive(Serialize, Deserialize, Request)]
#[request("charge", service = "shop")]
struct Charge(u32);

#[derive(Serialize, Deserialize, Request)]
#[request("refund", service = "shop")]
struct Refund(u32);

#[derive(Serialize, Deserialize, Task)]
#[task("pack", output = u32)]
struct Pack(u32);

#[derive(Serialize, Deserialize, Request)]
#[request("ship", service = "shop", reply = Value)]
struct Ship(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
struct Order(u32);

/// What the bad release does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    ChargeFailsAfterItsEffect,
    TaskFails,
    ShippingIsDown,
    ResultIsUndecodable,
}

/// It is not retried, but held.
fn misconfigured(text: &'static str) -> HandlerError {
    HandlerError::unsupported(text).with_code("NOT_CONFIGURED")
}

#[derive(Clone, Default)]
struct Shop(Arc<Mutex<Books>>);

#[derive(Default)]
struct Books {
    bug: Option<Bug>,
    /// Whether the retries of a call outlast all faults. Three retries do not: a clock can be wrong for longer.
    is_patient: bool,
    /// The idempotency keys that the bank has seen, for each order.
    charges: BTreeMap<u32, BTreeSet<String>>,
    refunds: Vec<u32>,
    shipped: BTreeSet<u32>,
}

impl Shop {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock().unwrap()
    }

    fn fails(&self, bug: Bug, error: fn(&'static str) -> HandlerError) -> Result<(), HandlerError> {
        if self.books().bug == Some(bug) { Err(error("a bug")) } else { Ok(()) }
    }

    async fn serve(&self, site: &Site, hold_time: Duration) {
        let shop = self.clone();
        let refund = async |State(shop): State<Self>, Refund(order): Refund| {
            shop.books().refunds.push(order);
            Ok::<_, HandlerError>(())
        };
        site.services("shop", 2, move |process| {
            let service = client(&process).service("shop").state(shop.clone());
            let service = service.method(charge).method(refund).method(ship).saga_fn(order);
            service.sagas(|it| it.hold_failures(hold_time)).start()
        })
        .await;
    }

    async fn pack(&self, site: &Site) {
        let shop = self.clone();
        let pack = async |State(shop): State<Self>, Pack(order): Pack| {
            shop.fails(Bug::TaskFails, misconfigured).map(|()| order)
        };
        site.services("depot", 1, move |it| {
            client(&it).service("depot").state(shop.clone()).task(pack).start()
        })
        .await;
    }

    async fn assert_completed(&self, post: &Postrider) {
        for order in ORDERS {
            let info = post.saga::<Order>(order.to_string()).status().await.unwrap();
            assert_eq!(info.status, SagaStatus::Completed, "{info:?}");
        }
        let books = self.books();
        assert!(books.refunds.is_empty(), "refunds: {:?}", books.refunds);
        assert!(books.charges.values().all(|it| it.len() == 1), "charges: {:?}", books.charges);
        assert_eq!(books.shipped, ORDERS.collect());
    }
}

async fn charge(
    State(shop): State<Shop>,
    Charge(order): Charge,
    context: Context,
) -> Result<(), HandlerError> {
    let key = context.idempotency_key().expect("a key").to_string();
    shop.books().charges.entry(order).or_default().insert(key);
    sleep(SECOND / 4).await;
    shop.fails(Bug::ChargeFailsAfterItsEffect, misconfigured)
}

async fn ship(State(shop): State<Shop>, Ship(order): Ship) -> Result<Value, HandlerError> {
    shop.fails(Bug::ShippingIsDown, HandlerError::transient)?;
    shop.books().shipped.insert(order);
    Ok(json!("DHL"))
}

async fn order(
    State(shop): State<Shop>,
    saga: Saga,
    Order(order): Order,
) -> Result<(), HandlerError> {
    let retries = if shop.books().is_patient { 10 } else { 3 };
    saga.request(&Charge(order)).retries(retries).undo(&Refund(order)).await?;
    saga.sleep(order * SECOND).await;
    saga.task(&Pack(order)).await?;
    if shop.books().bug == Some(Bug::ResultIsUndecodable) {
        return saga.call_named::<u32>("shop", "ship", &order).await.map(drop);
    }
    saga.call_named::<String>("shop", "ship", &order).retries(retries).await.map(drop)
}

async fn start_orders(post: &Postrider) {
    for order in ORDERS {
        post.saga(order.to_string()).start(&Order(order)).await.unwrap();
    }
}

/// Retries the held sagas. Each that the report counts must have its record.
async fn retry_held(remote: &Postrider, site: &Site, dice: &Env) {
    let query = SagaQuery::new(SagaFilter::Held, 1);
    let Ok(selection) = remote.saga_client().unwrap().select(&query).await else { return };
    let mut record = ChangeRecord::new(dice, "ann", "sagas retry");
    record.at = site.store().timestamp();
    let options = RepairOptions::default().with_rate(5).with_record(record.clone());
    let report = selection.repair(&SagaRepair::Retry, &options).await.unwrap();
    let mut recorded = 0;
    for id in selection.ids() {
        let changes = ChangeLog::new(site.store()).latest(Some(id), None, 100).await.unwrap();
        recorded += changes.iter().filter(|it| it.id == record.id).count() as u64;
    }
    assert!(
        (report.done..=report.done + report.left).contains(&recorded),
        "{recorded} records of {report:?}"
    );
    note_if(report.done > 0, RETRIED);
}

/// The last order sleeps between its charge and its task, so a pause in that time must keep its task back.
async fn pause_last(remote: &Postrider, post: &Postrider, dice: &Env) {
    let (sagas, id) = (remote.saga_client().unwrap(), (ORDERS.end - 1).to_string());
    let steps = async || {
        let journal = post.saga_client().unwrap().history(&id).await.unwrap();
        journal.iter().map(|it| it.steps.len()).sum::<usize>()
    };
    let unless_over = |result: postrider::Result<()>| match result {
        Err(error) if error.kind() == ErrorKind::Invalid => Ok(()),
        other => other,
    };
    dawdle(dice, 5 * SECOND).await;
    insist(async || unless_over(sagas.pause(&id).await)).await;
    sleep(2 * SECOND).await;
    let before = steps().await;
    dawdle(dice, DURATION).await;
    assert_eq!(steps().await, before, "a paused saga has begun a step");
    // Its charge and its sleep are the first two steps.
    note_if(before == 2, PAUSED);
    insist(async || unless_over(sagas.resume(&id).await)).await;
}

#[test]
fn a_bad_deploy_undoes_nothing() {
    run(&[7], &[RETRIED, PAUSED], async |site| {
        use Bug::*;
        let (shop, dice, post) = (Shop::default(), Env::simulated(site.seed()), observer(&site));
        let bugs = [ChargeFailsAfterItsEffect, TaskFails, ShippingIsDown, ResultIsUndecodable];
        shop.books().bug = Some(bugs[site.seed() as usize % bugs.len()]);
        shop.serve(&site, 3_600 * SECOND).await;
        shop.pack(&site).await;
        let remote = client(&site.client("operator").await);
        start_orders(&post).await;
        let retrying = async {
            for _ in 0..4 {
                dawdle(&dice, DURATION / 2).await;
                retry_held(&remote, &site, &dice).await;
            }
        };
        tokio::join!(
            Box::pin(retrying),
            Box::pin(pause_last(&remote, &post, &dice)),
            site.end_faults()
        );
        sleep(2 * DURATION).await;
        assert!(!post.saga_client().unwrap().trouble(1).await.unwrap().sagas.is_empty());

        shop.books().bug = None;
        let letters = DeadLetters::of(post.transport(), "pack");
        let _done =
            letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
        sleep(240 * SECOND).await;
        shop.assert_completed(&post).await;
    });
}

#[test]
fn sagas_submit_the_tasks_that_a_broker_has_lost() {
    run(&[5], &[PURGED], async |site| {
        let (shop, post) = (Shop::default(), observer(&site));
        let idle = async |Pack(order): Pack| Ok::<_, HandlerError>(order);
        post.service("depot").task(idle).start().await.unwrap().stop().await;
        // Only the declaration may hold a saga here, so a call without retries left would undo it.
        shop.books().is_patient = true;
        shop.serve(&site, Duration::ZERO).await;
        start_orders(&post).await;
        dawdle(&Env::simulated(site.seed()), DURATION / 2).await;
        insist(async || {
            note_if(post.transport().purge("pack").await? > 0, PURGED);
            Restore::declare(&**site.store(), Restored::Broker).await
        })
        .await;
        shop.pack(&site).await;
        let remote = client(&site.client("operator").await);
        let reconciliation = Reconciliation::new(remote.transport(), remote.store().unwrap());
        for _ in 0..4 {
            insist(async || Box::pin(reconciliation.repair()).await).await;
            sleep(90 * SECOND).await;
        }
        shop.assert_completed(&post).await;
        assert_eq!(reconciliation.check().await.unwrap(), []);
    });
}

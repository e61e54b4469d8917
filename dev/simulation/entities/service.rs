//! An instance with its handlers of commands and queries.

use std::sync::Arc;

use postrider::{QueryCache, Repository, RunningService, Store, prelude::*};
use postrider_testkit::simulation::Process;
use serde::{Deserialize, Serialize};

use super::{
    account::{Account, Booking, Fields, INLINE_VIEW, Known, NewFields, OldFields, Row},
    plan::{Source, Way},
    projections::projection,
    promises,
    world::{Live, World},
};
use crate::{history::OnDrop, repairs::client};

/// The reply is the new version of the account.
#[derive(Serialize, Deserialize, Command)]
#[command("book", reply = u64, idempotent)]
pub(super) struct Book(pub(super) Booking);

/// Only the new release handles it.
#[derive(Serialize, Deserialize, Command)]
#[command("refund", reply = u64, idempotent)]
pub(super) struct Refund(pub(super) Booking);

#[derive(Clone, Copy, Serialize, Deserialize, Query)]
#[query("read", reply = Row)]
pub(super) struct Read {
    pub(super) way: Way,
    pub(super) account: usize,
    /// When its caller gives up, on the clock of the scenario.
    pub(super) deadline: Duration,
}

pub(super) async fn supervise(world: Arc<World>, index: usize, process: Process) {
    let world = &world;
    let process = &process;
    let instance = &world.plan.instances[index];
    let start = |is_new_release: bool| async move {
        world.ledger().has_old_rows |= instance.projects && !is_new_release;
        world.ledger().has_old_inline_rows |= instance.serves && !is_new_release;
        let running = Box::pin(start(world, index, process, is_new_release)).await?;
        let live = Live { is_new_release, since: world.now(), monitor: running.monitor() };
        world.ledger().live.insert(index, live);
        Ok((running, OnDrop(move || drop(world.ledger().live.remove(&index)))))
    };
    instance.run(&world.site, process, start).await;
}

async fn start(
    world: &Arc<World>,
    index: usize,
    process: &Process,
    is_new_release: bool,
) -> postrider::Result<RunningService> {
    let plan = &world.plan;
    let instance = &plan.instances[index];
    let store = process.store();
    let mut service = client(process).service(if instance.serves { "bank" } else { "reports" });
    for report in (0..plan.reports.len()).filter(|_| instance.projects) {
        let projection = projection(world, store, report, is_new_release);
        service = service.configure(|service| service.projection(projection));
    }
    if !instance.serves {
        return service.start().await;
    }
    let refunds = is_new_release && plan.adds_refunds;
    let cache = QueryCache::new(store).await?;
    let bank = Bank { world: Arc::clone(world), store: Arc::clone(store), cache };
    let service = service.state(bank);
    let service = if is_new_release && plan.adds_state_field {
        handlers::<NewFields, true>(service, refunds)
    } else if is_new_release || plan.old_release_loads_refunds {
        handlers::<OldFields, true>(service, refunds)
    } else {
        handlers::<OldFields, false>(service, refunds)
    };
    service.start().await
}

fn handlers<F: Fields, const REFUNDS: bool>(
    service: ServiceBuilder<Bank>,
    refunds: bool,
) -> ServiceBuilder<Bank> {
    let book = async |State(bank): State<Bank>, Book(booking): Book, context: Context| {
        bank.book::<F, REFUNDS>(&context, booking).await
    };
    let refund = async |State(bank): State<Bank>, Refund(booking): Refund, context: Context| {
        bank.book::<F, REFUNDS>(&context, booking).await
    };
    let read = async |State(bank): State<Bank>, read: Read| bank.answer::<F, REFUNDS>(read).await;
    let service = service.command(book).query(read);
    if refunds { service.command(refund) } else { service }
}

pub(super) fn accounts<F: Fields, const REFUNDS: bool>(
    world: &World,
    store: &Arc<dyn Store>,
) -> Repository<Account<F, REFUNDS>> {
    let accounts = Repository::<Account<F, REFUNDS>>::new(store)
        .with_view(&View::new(INLINE_VIEW, store), |_id, account| Some(account.0.row()));
    world.plan.snapshot_interval.into_iter().fold(accounts, Repository::with_snapshots)
}

#[derive(Clone)]
struct Bank {
    world: Arc<World>,
    store: Arc<dyn Store>,
    cache: QueryCache,
}

impl Bank {
    async fn book<F: Fields, const REFUNDS: bool>(
        &self,
        context: &Context,
        booking: Booking,
    ) -> Result<u64, HandlerError> {
        let _writing = self.world.writers[booking.account].read().await;
        accounts::<F, REFUNDS>(&self.world, &self.store)
            .update_in(context, &booking.account.to_string(), |account| {
                account.record(Known::new(booking));
                Ok(account.version())
            })
            .await
    }

    async fn answer<F: Fields, const REFUNDS: bool>(
        &self,
        read: Read,
    ) -> Result<Row, HandlerError> {
        let began = self.world.now();
        let answer = if read.way.is_cached {
            let is_shared = matches!(read.way.source, Source::Report(report)
                if self.world.plan.reports[report].shared_rows.is_some());
            let id = if is_shared { String::new() } else { read.account.to_string() };
            let question = Read { deadline: Duration::ZERO, ..read };
            let load = |position| self.load::<F, REFUNDS>(read, Some(position));
            self.cache.get(&question, [format!("account/{id}")], load).await
        } else {
            self.load::<F, REFUNDS>(read, None).await
        };
        promises::judge_wait(&self.world, &read, began);
        answer
    }

    async fn load<F: Fields, const REFUNDS: bool>(
        &self,
        read: Read,
        position_of_cache: Option<u64>,
    ) -> Result<Row, HandlerError> {
        let accounts = accounts::<F, REFUNDS>(&self.world, &self.store);
        let id = read.account.to_string();
        let row = match read.way.source {
            Source::State => Some(accounts.load(&id).await?.0.row()),
            Source::InlineView => View::new(INLINE_VIEW, &self.store).get(&id).await?,
            Source::Report(report) => {
                let report = &self.world.plan.reports[report];
                let view = View::new(&report.name, &self.store);
                let position = match position_of_cache {
                    Some(position) => position,
                    None => accounts.position(&id).await?,
                };
                view.at_least(position).await?;
                view.get(&report.key(read.account)).await?
            }
        };
        Ok(row.unwrap_or_default())
    }
}

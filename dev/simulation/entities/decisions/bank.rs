//! The program in both releases. The new one adds refunds, a field of deposits, and a version of each projection.

use std::{collections::BTreeMap, sync::Arc};

use postrider::{
    Aggregate, Entity, EventBus, Recorded, Repository, RowKey, RunningService, ViewRow,
    app::EntityCommand, prelude::*,
};
use postrider_testkit::simulation::Process;
use serde::{Deserialize, Serialize};

use super::{
    plan::Fate,
    tables::{Ledger, with_receipt},
    world::World,
};
use crate::{
    entities::account::{Booking, Kind, Known},
    history::OnDrop,
    repairs::client,
};

pub(super) const NO_MONEY: &str = "NO_MONEY";
pub(super) const FROZEN: &str = "FROZEN";

/// With this code, `invalid` is no answer, and still needs no retries.
pub(super) const BROKEN: &str = postrider::error::codes::MALFORMED;

/// The version and the balance of the account after a command.
pub(super) type Reply = (u64, i64);

#[derive(Serialize, Deserialize, Command)]
#[command("deposit", entity = "account", reply = Reply, kept)]
pub(super) struct Deposit(pub(super) Booking);

#[derive(Serialize, Deserialize, Command)]
#[command("withdraw", entity = "account", reply = Reply, kept)]
pub(super) struct Withdraw(pub(super) Booking);

#[derive(Serialize, Deserialize, Command)]
#[command("refund", entity = "account", reply = Reply, kept)]
pub(super) struct Refund(pub(super) Booking);

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Account<const IS_NEW: bool> {
    balance: i64,
}

impl<const IS_NEW: bool> Aggregate for Account<IS_NEW> {
    const TYPE: &'static str = "account";
    const SNAPSHOT_VERSION: u32 = 1 + IS_NEW as u32;
    type Event = Known<true, IS_NEW>;

    fn apply(&mut self, event: &Self::Event) {
        self.balance += amount(event.booking());
    }

    fn configure_repository(repository: Repository<Self>, _: &EventBus) -> Repository<Self> {
        repository.with_snapshots(3)
    }
}

pub(super) fn amount(booking: Booking) -> i64 {
    if booking.kind == Kind::Withdrawal { -1 } else { i64::from(!booking.has_fee) }
}

/// The numbers of the bookings of one account.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Statement<const IS_NEW: bool>(pub(super) Vec<usize>);

impl<const IS_NEW: bool> ViewRow for Statement<IS_NEW> {
    const NAME: &'static str = "statements";
    const VERSION: u32 = 1 + IS_NEW as u32;
    type Entity = Account<IS_NEW>;

    fn project(row: Option<Self>, recorded: &Recorded<Known<true, IS_NEW>>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        row.0.push(recorded.event.booking().number);
        Some(row)
    }
}

/// The same for several accounts, by their IDs.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Group<const IS_NEW: bool>(pub(super) BTreeMap<String, Vec<usize>>);

impl<const IS_NEW: bool> ViewRow for Group<IS_NEW> {
    const NAME: &'static str = "groups";
    const VERSION: u32 = 1 + IS_NEW as u32;
    type Entity = Account<IS_NEW>;
    const KEY: RowKey<Self> = RowKey::<Self>::shared(
        |recorded| Some(group_of(recorded.event.booking().account)),
        |mut row, id| {
            row.0.remove(id);
            (!row.0.is_empty()).then_some(row)
        },
    );

    fn project(row: Option<Self>, recorded: &Recorded<Known<true, IS_NEW>>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        let Booking { number, account, .. } = recorded.event.booking();
        row.0.entry(account.to_string()).or_default().push(number);
        Some(row)
    }
}

pub(super) fn group_of(account: usize) -> String {
    format!("group {}", account % 2)
}

pub(super) fn book<const IS_NEW: bool>(
    world: &World,
    account: &mut Entity<Account<IS_NEW>>,
    booking: Booking,
) -> Result<Reply, HandlerError> {
    let is_first_run = world.enter_run(booking.number);
    match world.plan.commands[booking.number].kept {
        Some(Fate::IsRetried | Fate::IsCancelled(_)) if is_first_run => {
            return Err(HandlerError::transient("the exchange rates are missing"));
        }
        Some(Fate::Dies) => return Err(HandlerError::invalid("it is frozen").with_code(FROZEN)),
        Some(Fate::Breaks) if !world.ledger().repaired.contains(&booking.number) => {
            return Err(HandlerError::invalid("the rates are damaged").with_code(BROKEN));
        }
        _ => {}
    }
    let has_fee = IS_NEW && booking.kind == Kind::Deposit && booking.number.is_multiple_of(3);
    let booking = Booking { has_fee, ..booking };
    if account.balance + amount(booking) < 0 {
        return Err(HandlerError::rejected(NO_MONEY, "the balance is too low"));
    }
    account.record(Known::new(booking));
    Ok((account.version(), account.balance))
}

async fn start<const IS_NEW: bool>(
    world: &Arc<World>,
    process: &Process,
) -> postrider::Result<RunningService> {
    let mut service =
        client(process).service("bank").rows::<Statement<IS_NEW>>().rows::<Group<IS_NEW>>();
    service = deciding::<IS_NEW, Deposit>(service, world, process, |command| command.0);
    service = deciding::<IS_NEW, Withdraw>(service, world, process, |command| command.0);
    if IS_NEW {
        service = deciding::<IS_NEW, Refund>(service, world, process, |command| command.0);
    }
    if world.plan.has_tables {
        service = service.tables(process.pool(), Ledger::<IS_NEW>);
    }
    service.start().await
}

fn deciding<const IS_NEW: bool, C: EntityCommand<Reply = Reply>>(
    service: ServiceBuilder,
    world: &Arc<World>,
    process: &Process,
    booking: fn(&C) -> Booking,
) -> ServiceBuilder {
    if world.plan.has_tables {
        return service.decide_in(process.pool(), with_receipt::<IS_NEW, C>(world, booking));
    }
    let world = Arc::clone(world);
    service.decide(move |account, command: &C| book::<IS_NEW>(&world, account, booking(command)))
}

pub(super) async fn supervise(world: Arc<World>, index: usize, process: Process) {
    let world = &world;
    let process = &process;
    let start = |is_new: bool| async move {
        let running = if is_new {
            Box::pin(start::<true>(world, process)).await?
        } else {
            Box::pin(start::<false>(world, process)).await?
        };
        world.ledger().has_refunds |= is_new;
        world.ledger().live.insert(index, (is_new, running.monitor()));
        world.ledger().clients.insert(index, client(process));
        let end = move || {
            world.ledger().live.remove(&index);
            world.ledger().clients.remove(&index);
        };
        Ok((running, OnDrop(end)))
    };
    world.plan.instances[index].run(&world.site, process, start).await;
}

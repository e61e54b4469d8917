//! The same bank with `decide_in` and an `SqlProjection`, in an SQLite file.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider::{Entity, Recorded, SqlProjection, error::codes, prelude::*};
use sqlx::{Sqlite, SqliteTransaction};
use tokio::time::sleep;

use super::{
    bank::{Account, Reply, book},
    world::{Sent, World},
};
use crate::{
    applied::note,
    entities::{
        account::{Booking, Known},
        promises::{DERIVED_DATA, ONE_COMMAND},
    },
    repairs::observer,
};

pub(super) const RECEIPT: &str = "a command commits its row";
pub(super) const NO_RECEIPT: &str = "a failed command leaves no row";

pub(super) const TABLES: &str =
    "create table receipts (number); create table ledger (account, number)";

/// Writes its row first, so that a failure must take it back.
pub(super) fn with_receipt<const IS_NEW: bool, C: 'static>(
    world: &Arc<World>,
    booking: fn(&C) -> Booking,
) -> impl for<'a> Fn(
    &'a mut SqliteTransaction<'static>,
    &'a mut Entity<Account<IS_NEW>>,
    &'a C,
) -> BoxFuture<'a, Result<Reply, HandlerError>>
+ Send
+ Sync
+ use<IS_NEW, C> {
    let world = Arc::clone(world);
    move |tx, account, command| {
        let (world, booking) = (Arc::clone(&world), booking(command));
        Box::pin(async move {
            let insert = sqlx::query("insert into receipts values ($1)");
            insert.bind(u32::try_from(booking.number).unwrap()).execute(&mut **tx).await?;
            // For a kill within the transaction.
            sleep(Duration::from_millis(2)).await;
            book(&world, account, booking)
        })
    }
}

pub(super) struct Ledger<const IS_NEW: bool>;

impl<const IS_NEW: bool> SqlProjection for Ledger<IS_NEW> {
    const NAME: &'static str = "ledger";
    type Entity = Account<IS_NEW>;
    type Database = Sqlite;

    async fn project(
        &self,
        tx: &mut SqliteTransaction<'_>,
        recorded: &Recorded<Known<true, IS_NEW>>,
    ) -> Result<(), HandlerError> {
        let number = u32::try_from(recorded.event.booking().number).unwrap();
        let insert = sqlx::query("insert into ledger values ($1, $2)");
        insert.bind(recorded.aggregate_id()).bind(number).execute(&mut **tx).await?;
        Ok(())
    }

    async fn erase(&self, tx: &mut SqliteTransaction<'_>, id: &str) -> Result<(), HandlerError> {
        sqlx::query("delete from ledger where account = $1").bind(id).execute(&mut **tx).await?;
        Ok(())
    }

    async fn clear(&self, tx: &mut SqliteTransaction<'_>) -> Result<(), HandlerError> {
        sqlx::query("delete from ledger").execute(&mut **tx).await?;
        Ok(())
    }
}

async fn numbers(world: &World, sql: &'static str) -> Vec<usize> {
    let rows: Vec<u32> = sqlx::query_scalar(sql).fetch_all(world.site.pool()).await.unwrap();
    rows.into_iter().map(|number| number as usize).collect()
}

/// Each success has one receipt, and the ledger has the stored events in their order.
pub(super) async fn judge(world: &World, all: &[Sent]) {
    let receipts = numbers(world, "select number from receipts").await;
    for sent in all {
        let count = receipts.iter().filter(|number| **number == sent.booking.number).count();
        let is_right = match sent.answer.as_ref().expect("a final answer") {
            Err(code) if code == codes::ERASED => count <= 1,
            answer => {
                note(if answer.is_ok() { RECEIPT } else { NO_RECEIPT });
                count == usize::from(answer.is_ok())
            }
        };
        world.demand(is_right, ONE_COMMAND, || format!("{sent:?} has {count} receipts"));
    }
    observer(&world.site).caught_up::<Ledger<true>>().await.expect("a running projection");
    let found = numbers(world, "select number from ledger order by rowid").await;
    let expected: Vec<_> = world.log().await.iter().map(|(booking, _)| booking.number).collect();
    world.demand(found == expected, DERIVED_DATA, || {
        format!("the ledger has {found:?}, not {expected:?}")
    });
}

//! An account that steps and undos change.

use postrider::{Aggregate, Entity};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize, Event)]
#[event("booked")]
pub(super) struct Booked(pub(super) i64);

#[derive(Default)]
pub(super) struct Account(pub(super) i64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.0 += event.0;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account")]
pub(super) struct Book(pub(super) i64);

#[allow(clippy::unnecessary_wraps, reason = "it decides a command")]
pub(super) fn book(account: &mut Entity<Account>, command: &Book) -> Result<(), HandlerError> {
    account.record(Booked(command.0));
    Ok(())
}

/// Saves a booking of ann, without the result of the handler.
pub(super) async fn save(post: &Postrider, cents: i64) -> Result<(), HandlerError> {
    post.entities::<Account>()?.update("ann", |account| book(account, &Book(cents))).await
}

pub(super) async fn balance(world: &World) -> i64 {
    world.post.entities::<Account>().unwrap().load("ann").await.unwrap().0
}

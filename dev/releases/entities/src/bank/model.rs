//! The account, its command and its rows.

use std::collections::BTreeMap;

use postrider::{
    Aggregate, Entity, EventBus, Recorded, Repository, RowKey, RpcError, ViewRow,
    message::headers::CONVERSATION_ID, prelude::*,
};
use postrider_compat_repairs::support::Handled;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Rows record which deploy has projected an event. Otherwise a lost row or checkpoint would be computed again, unnoticed.
pub(crate) const WRITER: u8 = 1;
pub(super) const READER: u8 = 2;

#[derive(Serialize, Deserialize, Event)]
#[event("account.booked")]
pub(crate) struct Booked {
    pub(crate) cents: i64,
    category: String,
}

#[derive(Serialize, Deserialize, Event)]
#[event("account.noted")]
pub(crate) struct Noted(pub(super) String);

#[derive(EventSet)]
pub(crate) enum AccountEvent {
    Booked(Booked),
    Noted(Noted),
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(super) cents: i64,
    /// A snapshot lists the fields that it leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) notes: Vec<String>,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = AccountEvent;

    fn apply(&mut self, event: &AccountEvent) {
        match event {
            AccountEvent::Booked(booked) => self.cents += booked.cents,
            AccountEvent::Noted(Noted(note)) => self.notes.push(note.clone()),
        }
    }

    fn configure_repository(accounts: Repository<Self>, _: &EventBus) -> Repository<Self> {
        accounts.with_snapshots(2)
    }
}

/// Returns the new balance.
#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = i64)]
struct Book {
    cents: i64,
    category: String,
}

fn book(account: &mut Entity<Account>, command: &Book) -> Handled<i64> {
    let Book { cents, category } = command;
    account.record(AccountEvent::Booked(Booked { cents: *cents, category: category.clone() }));
    Ok(account.cents)
}

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("bank").decide(book)
}

pub(super) fn metadata(cents: i64) -> Value {
    json!({ "teller": "Zoë", "desk": cents, "roles": ["cashier", null] })
}

/// Sends a command whose ID, conversation and metadata contain its cents.
pub(super) async fn send(
    post: &Postrider,
    id: &str,
    cents: i64,
    category: &str,
) -> Result<i64, RpcError> {
    let options = CallOptions::default()
        .with_idempotency_key(format!("booking-{cents}"))
        .with_header(CONVERSATION_ID, format!("visit-{cents}"));
    let post = post.with_metadata(&metadata(cents)).unwrap();
    post.send_with(id, &Book { cents, category: category.to_owned() }, options).await
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Balance<const VERSION: u32, const DEPLOY: u8> {
    pub(super) cents: i64,
    /// One for each event.
    pub(super) deploys: Vec<u8>,
}

impl<const VERSION: u32, const DEPLOY: u8> ViewRow for Balance<VERSION, DEPLOY> {
    const NAME: &'static str = "balances";
    const VERSION: u32 = VERSION;
    type Entity = Account;

    fn project(row: Option<Self>, recorded: &Recorded<AccountEvent>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        if let AccountEvent::Booked(booked) = &recorded.event {
            row.cents += booked.cents;
        }
        row.deploys.push(DEPLOY);
        Some(row)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Category {
    pub(super) cents_by_account: BTreeMap<String, i64>,
    /// It keeps counting erased accounts, so a rebuild would lower it.
    pub(super) bookings: u64,
}

impl ViewRow for Category {
    const NAME: &'static str = "categories";
    type Entity = Account;
    const KEY: RowKey<Self> = RowKey::shared(
        |recorded| match &recorded.event {
            AccountEvent::Booked(booked) => Some(booked.category.clone()),
            AccountEvent::Noted(_) => None,
        },
        |mut row, id| {
            row.cents_by_account.remove(id);
            Some(row)
        },
    );

    fn project(row: Option<Self>, recorded: &Recorded<AccountEvent>) -> Option<Self> {
        let AccountEvent::Booked(booked) = &recorded.event else { return row };
        let mut row = row.unwrap_or_default();
        *row.cents_by_account.entry(recorded.aggregate_id().to_owned()).or_default() +=
            booked.cents;
        row.bookings += 1;
        Some(row)
    }
}

//! Checks the stored accounts and rows, and lets the projections catch up.

use std::sync::Arc;

use postrider::{
    ErrorKind, Projection, Recorded, Store, ViewRow, event_sourcing::Origin, prelude::*,
};
use postrider_compat_jobs::support::{TIMEOUT, wait_until};
use serde::{Deserialize, Serialize};

use super::model::{
    Account, AccountEvent, Balance, Category, READER, WRITER, metadata, send, service,
};
use crate::{Age, tables::Tables};

pub(crate) async fn resume(post: &Postrider, tables: &Tables, age: Age) {
    let store = post.store().unwrap();
    assert_accounts(post).await;
    assert_projections(store).await;
    assert_definition_is_checked(post).await;
    if age == Age::Minutes {
        assert_replies(post).await;
    }

    // The stored row of `ann` lacks her last event.
    let balances = post.rows::<Balance<2, READER>>().unwrap();
    let balance = async |id| balances.get(id).await.unwrap().map(|it| (it.cents, it.deploys));
    assert_eq!(balance("ann").await, Some((530, vec![WRITER, WRITER, READER])));
    assert_eq!(balance("bob").await, Some((210, vec![WRITER, WRITER])));
    assert_eq!(balance("gone").await, None);

    // No projection runs yet, so only their stored definitions and contributions lead to the data of `bob`.
    erase_bob(post).await;
    let projections = service(post).rows::<Balance<2, READER>>().rows::<Category>();
    let projections = tables.project::<true>(tables.project::<false>(projections, READER), READER);
    let running = projections.start().await.unwrap();
    for name in ["balances.v2", "categories.v1", "ledger", "audit"] {
        assert_eq!(missed_after_catching_up(store, name).await, [""; 0], "{name}");
    }
    let rows = balances.list("", 10).await.unwrap();
    let rows: Vec<_> = rows.iter().map(|(id, row)| (&**id, row.cents, &*row.deploys)).collect();
    assert_eq!(rows, [("ann", 530, &[WRITER, WRITER, READER][..])]);
    let categories = post.rows::<Category>().unwrap().list("", 10).await.unwrap();
    let categories: Vec<_> = categories
        .iter()
        .map(|(name, row)| (&**name, Vec::from_iter(row.cents_by_account.clone()), row.bookings))
        .collect();
    let ann = |cents| vec![("ann".to_owned(), cents)];
    assert_eq!(categories, [("food", ann(30), 2), ("rent", ann(500), 3)]);
    let entry = |cents, deploy| ("ann".to_owned(), cents, i64::from(deploy));
    assert_eq!(tables.entries("ledger").await, [entry(30, READER), entry(500, WRITER)]);
    assert_eq!(tables.entries("audit").await, [entry(30, READER), entry(500, READER)]);
    running.stop().await;

    assert_history_of_totals(store).await;
}

async fn assert_accounts(post: &Postrider) {
    let accounts = post.entities::<Account>().unwrap();
    for (id, state) in [("ann", (530, 1)), ("bob", (210, 0)), ("gone", (0, 0))] {
        let account = accounts.load(id).await.unwrap();
        assert_eq!((account.cents, account.notes.len()), state, "{id}");
    }
    for (id, bookings) in
        [("ann", &[Some(500), None, Some(30)][..]), ("bob", &[Some(200), Some(10)]), ("gone", &[])]
    {
        let history = accounts.history(id, 0, 10).await.unwrap();
        let origins: Vec<_> = history.into_iter().map(|entry| entry.origin).collect();
        let expected: Vec<_> = bookings.iter().map(|cents| cents.map(origin)).collect();
        assert_eq!(origins, expected, "{id}");
    }
}

/// Returns that of the booking with these cents.
fn origin(cents: i64) -> Origin {
    let mut origin = Origin::default();
    origin.metadata = metadata(cents);
    origin.message_type = Some("book".to_owned());
    origin.causation_id = Some(format!("booking-{cents}"));
    origin.correlation_id = Some(format!("visit-{cents}"));
    origin
}

async fn assert_projections(store: &Arc<dyn Store>) {
    // A retirement hides a projection from this list.
    let listed = Projection::list(store).await.unwrap();
    let states: Vec<_> = listed
        .iter()
        .map(|it| (&*it.name, it.state(), it.position, it.replaced_by.as_deref()))
        .collect();
    let expected = [
        ("audit", "failing", 0, None),
        ("balances.v1", "stopped", 1, Some("balances.v2")),
        ("balances.v2", "stopped", 5, None),
        ("categories.v1", "stopped", 5, None),
        ("ledger", "stopped", 5, None),
        ("totals", "stopped", 5, None),
    ];
    assert_eq!(states, expected);

    let shared = Projection::remove(store, "retired", &["totals-count".to_owned()]).await;
    assert_eq!(shared.unwrap_err().kind(), ErrorKind::Invalid, "'totals' has written that view");
}

async fn assert_definition_is_checked(post: &Postrider) {
    #[derive(Serialize, Deserialize)]
    struct OtherFields {
        euros: i64,
    }

    impl ViewRow for OtherFields {
        const NAME: &'static str = "balances";
        const VERSION: u32 = 2;
        type Entity = Account;

        fn project(row: Option<Self>, _: &Recorded<AccountEvent>) -> Option<Self> {
            row
        }
    }

    let refused = post.service("reports").rows::<OtherFields>().start().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Mismatch, "{refused}");
}

async fn assert_replies(post: &Postrider) {
    let running = service(post).start().await.unwrap();
    // A second run would return 1030.
    assert_eq!(send(post, "ann", 500, "rent").await.unwrap(), 500);
    let refused = send(post, "bob", 500, "rent").await.unwrap_err();
    assert!(refused.to_string().contains("another entity"), "{refused}");
    running.stop().await;
}

async fn erase_bob(post: &Postrider) {
    let accounts = post.entities::<Account>().unwrap();
    let history = accounts.history("bob", 0, 10).await.unwrap();
    accounts.erase("bob", Changes::new()).await.unwrap();
    for entry in history {
        let origin = Origin::read(post.store().unwrap(), &entry.recorded.stored).await.unwrap();
        assert_eq!(origin, None);
    }
}

async fn missed_after_catching_up(store: &Arc<dyn Store>, name: &str) -> Vec<String> {
    let status = async || Projection::status(store, name).await.unwrap().expect(name);
    wait_until(&format!("'{name}' has caught up"), async || status().await.lag == 0).await;
    status().await.missed
}

/// This deploy handles the notes, which the writer has skipped.
async fn assert_history_of_totals(store: &Arc<dyn Store>) {
    let own_store = Arc::clone(store);
    let totals =
        Projection::new("totals", store).on(move |_: Vec<Recorded<AccountEvent>>, checkpoint| {
            let store = Arc::clone(&own_store);
            async move { Ok(store.commit(checkpoint).await?) }
        });
    let running = totals.start().await.unwrap();
    assert_eq!(missed_after_catching_up(store, "totals").await, ["account.noted"]);
    running.stop(TIMEOUT).await;
}

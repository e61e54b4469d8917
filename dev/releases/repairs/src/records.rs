//! The record of changes, and a declared restore.

use std::sync::Arc;

use postrider::{
    Store,
    operations::{ChangeLog, ChangeRecord, Reconciliation},
    store::{Restore, Restored},
};
use uuid::Uuid;

/// The newest first. They are dated in the next century, because a record is hidden after 90 days.
fn changes(store: &Arc<dyn Store>) -> [ChangeRecord; 3] {
    let (done, failed) = (Ok("1 retried".to_owned()), Err("not stuck".to_owned()));
    [(3, None), (2, Some(failed)), (1, Some(done))].map(|(number, outcome)| {
        let mut change = ChangeRecord::new(&store.env(), "ann", "sagas retry");
        change.id = Uuid::from_u128(number);
        change.at = format!("2126-01-0{number}T09:00:00Z").parse().unwrap();
        change.why = Some("shipping is fixed".to_owned());
        change.subjects = vec![format!("order-{number}")];
        change.outcome = outcome;
        change
    })
}

pub(crate) async fn write(store: &Arc<dyn Store>) {
    for change in changes(store) {
        ChangeLog::new(store).record(&change).await.unwrap();
    }
    Restore::declare(&**store, Restored::Broker).await.unwrap();
    Reconciliation::dismiss_lost_tasks(&**store).await.unwrap();
}

pub(crate) async fn resume(store: &Arc<dyn Store>) {
    let (log, changes) = (ChangeLog::new(store), changes(store));
    assert_eq!(log.latest(None, None, 10).await.unwrap(), changes);
    assert_eq!(log.latest(None, Some(changes[0].at), 10).await.unwrap(), changes[1..]);
    assert_eq!(log.latest(Some("order-1"), None, 10).await.unwrap(), changes[2..]);

    let restore = Restore::latest(&**store).await.unwrap().expect("a restore");
    assert_eq!(restore.restored, Restored::Broker);
    assert!(restore.declared_at <= store.timestamp(), "{restore:?}");
}

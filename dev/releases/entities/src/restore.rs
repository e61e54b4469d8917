//! A restore that was declared with the time of its loss.

use chrono::{DateTime, Utc};
use postrider::{
    Store,
    store::{Restore, Restored},
};

fn lost_at() -> DateTime<Utc> {
    "2020-02-29T09:00:00Z".parse().unwrap()
}

pub(crate) async fn write(store: &dyn Store) {
    Restore::declare_lost_at(store, Restored::Store, lost_at()).await.unwrap();
}

pub(crate) async fn resume(store: &dyn Store) {
    let restore = Restore::latest(store).await.unwrap().expect("a restore");
    assert_eq!((restore.restored, restore.lost_at()), (Restored::Store, lost_at()));
}

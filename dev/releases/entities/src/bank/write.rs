//! Brings the accounts and their projections into their states.

use std::sync::Arc;

use postrider::{Projection, Recorded, Store, prelude::*};
use postrider_compat_jobs::support::wait_until;
use postrider_compat_repairs::support::Handled;

use super::model::{
    Account, AccountEvent, Balance, Booked, Category, Noted, WRITER, send, service,
};
use crate::tables::Tables;

/// Counts the bookings in the view `NAME-count`, and skips the notes.
fn counter(store: &Arc<dyn Store>, name: &str) -> Projection {
    let state = (Arc::clone(store), View::<usize>::new(&format!("{name}-count"), store));
    Projection::new(name, store).on(move |events: Vec<Recorded<Booked>>, checkpoint| {
        let (store, view) = state.clone();
        async move {
            let row = view.change("all", |count| Ok(count.unwrap_or(0) + events.len())).await?;
            Ok(store.commit(checkpoint.item(row)).await?)
        }
    })
}

async fn wait_for(store: &Arc<dyn Store>, name: &str, position: u64) {
    wait_until(&format!("'{name}' is at {position}"), async || {
        Projection::status(store, name).await.unwrap().is_some_and(|it| it.position == position)
    })
    .await;
}

/// Returns while the projection `audit` is running.
pub(crate) async fn write(post: &Postrider, tables: &Tables) {
    let (store, accounts) = (post.store().unwrap(), post.entities::<Account>().unwrap());
    tables.create().await;
    let running = service(post).rows::<Balance<1, WRITER>>().start().await.unwrap();
    send(post, "ann", 500, "rent").await.unwrap();
    wait_for(store, "balances.v1", 1).await;
    running.stop().await;

    let projections = service(post)
        .rows::<Balance<2, WRITER>>()
        .rows::<Category>()
        .configure(|it| it.projection(counter(store, "totals")))
        .configure(|it| it.projection(counter(store, "retired")));
    let running = tables.project::<false>(projections, WRITER).start().await.unwrap();
    wait_for(store, "categories.v1", 1).await;
    Projection::rebuild(store, "categories.v1", &[]).await.unwrap();
    send(post, "bob", 200, "rent").await.unwrap();
    send(post, "gone", 70, "rent").await.unwrap();
    let note = || AccountEvent::Noted(Noted("pays late".to_owned()));
    let noted = accounts.update("ann", |account| {
        account.record(note());
        Handled::Ok(())
    });
    noted.await.unwrap();
    send(post, "bob", 10, "food").await.unwrap();
    for name in ["balances.v2", "categories.v1", "ledger", "totals", "retired"] {
        wait_for(store, name, 5).await;
    }
    running.stop().await;

    let running = service(post).start().await.unwrap();
    send(post, "ann", 30, "food").await.unwrap();
    accounts.erase("gone", Changes::new()).await.unwrap();
    running.stop().await;
    Projection::retire(store, "retired").await.unwrap();

    let _running = tables.project::<true>(post.service("audit"), WRITER).start().await.unwrap();
    wait_until("'audit' fails", async || {
        Projection::status(store, "audit").await.unwrap().is_some_and(|it| it.failure.is_some())
    })
    .await;
}

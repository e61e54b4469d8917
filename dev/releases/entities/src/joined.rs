//! A command whose handler was killed after it had committed a transaction. That leaves a witness, and a claimed key.

use std::future::pending;

use postrider::{prelude::*, store::ItemChange};
use postrider_compat_repairs::support::{Handled, soon};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::tables::Tables;

const KIND: &str = "receipts";

/// Returns the receipt that the first run has committed.
#[derive(Serialize, Deserialize, Command)]
#[command("print", reply = String, idempotent)]
struct Print;

async fn send(post: &Postrider) -> String {
    let options = CallOptions::default().with_idempotency_key("interrupted");
    post.send_with("till", &Print, options).await.unwrap()
}

/// Returns while the handler is running.
pub(crate) async fn write(post: &Postrider, tables: &Tables) {
    type Shared = (Tables, watch::Sender<bool>);
    async fn print(post: Postrider, State(shared): State<Shared>, _: Print) -> Handled<String> {
        let (tables, has_committed) = shared;
        tables.commit(&post, Changes::new().item(ItemChange::put(KIND, "till", "7"))).await;
        has_committed.send_replace(true);
        pending().await
    }
    let (sender, mut has_committed) = watch::channel(false);
    let service = post.service("till").state((tables.clone(), sender)).command(print);
    let _running = service.start().await.unwrap();
    tokio::select! {
        reply = send(post) => panic!("the handler has returned {reply}"),
        committed = has_committed.wait_for(|it| *it) => drop(committed.unwrap()),
    }
}

pub(crate) async fn resume(post: &Postrider) {
    async fn print(post: Postrider, _: Print) -> Handled<String> {
        let receipt = post.store()?.item(KIND, "till").await?.expect("a receipt");
        Ok(String::from_utf8_lossy(&receipt.data).into_owned())
    }
    let running = post.service("till").command(print).start().await.unwrap();
    assert_eq!(soon("the repeated command", send(post)).await, "7");
    running.stop().await;
}

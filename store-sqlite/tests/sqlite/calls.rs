//! RPC handlers that write their own tables together with their reply.

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::future::{join_all, pending};
use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Context, HandlerError, RpcClient, RpcServer, Running, Store,
};
use postrider_store_sqlite::{SqliteStore, rusqlite::Connection};
use postrider_transport_inmemory::InMemory;
use tokio::{sync::Notify, time::timeout};

/// Inserts an order, and returns the number of orders.
async fn create(store: &SqliteStore, order: i64, context: &Context) -> Result<i64, HandlerError> {
    let completion = context.completion().await?;
    store
        .transaction(move |tx| {
            tx.execute("insert into orders (id) values (?1)", [order])?;
            let orders = tx.query_row("select count(*) from orders", [], |row| row.get(0))?;
            tx.apply(&completion.reply(&orders)?)?;
            Ok(orders)
        })
        .await
}

/// Starts a server that opens the file like a process of its own. Its handlers hang after the commit if `committed` is given.
async fn start(
    transport: &Arc<dyn Transport>,
    path: &Path,
    committed: Option<Arc<Notify>>,
) -> Running {
    let store = Arc::new(SqliteStore::open(path).await.unwrap());
    let keys: Arc<dyn Store> = store.clone();
    let handler = move |order: i64, context: Context| {
        let (store, committed) = (Arc::clone(&store), committed.clone());
        async move {
            let orders = create(&store, order, &context).await?;
            if let Some(committed) = committed {
                committed.notify_one();
                pending::<()>().await;
            }
            Ok(orders)
        }
    };
    let server = RpcServer::new("orders").method_named("create", handler).idempotent_with(&keys);
    server.start(transport).await.unwrap()
}

#[tokio::test]
async fn tables_and_replies_survive_a_crash_together() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let file = Connection::open(&path).unwrap();
    file.execute_batch("create table orders (id integer primary key)").unwrap();
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
    let client = RpcClient::new(&transport).await.unwrap();
    let create = async |order: i64| {
        let options = CallOptions::default().idempotent(true);
        let call = client.call_named::<_, i64>(
            "orders",
            "create",
            &order,
            options.with_idempotency_key(order.to_string()),
        );
        timeout(Duration::from_secs(30), call).await.unwrap().unwrap()
    };

    let committed = Arc::new(Notify::new());
    let first = start(&transport, &path, Some(Arc::clone(&committed))).await;
    let crash = async {
        committed.notified().await;
        drop(first);
        [start(&transport, &path, None).await, start(&transport, &path, None).await]
    };
    let (orders, _servers) = tokio::join!(create(0), crash);
    assert_eq!(orders, 1);

    let mut orders = join_all((0..20).map(create)).await;
    orders.sort_unstable();
    assert!(orders.iter().copied().eq(1..=20), "{orders:?}");
    let stored = file.query_row("select count(*) from orders", [], |row| row.get::<_, i64>(0));
    assert_eq!(stored.unwrap(), 20);
}

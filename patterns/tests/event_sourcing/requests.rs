use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Context, EventBus, HandlerError, Repository, RpcClient, RpcServer, Running, Store,
    store::EventQuery,
};
use std::{future::pending, sync::Arc, time::Duration};
use tokio::time::sleep;

use crate::{
    event_sourcing::{Account, deposit, in_memory},
    support::{SECOND, World},
};

/// Starts a server that waits between the commit and the reply.
async fn start(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    accounts: &Repository<Account>,
    wait: Duration,
) -> Running {
    let accounts = accounts.clone();
    let handler = move |cents: u64, context: Context| {
        let accounts = accounts.clone();
        async move {
            let balance =
                accounts.update_in(&context, "7", |account| deposit(account, cents)).await?;
            sleep(wait).await;
            Ok::<_, HandlerError>(balance)
        }
    };
    let server = RpcServer::new("bank").concurrency(100).idempotent_with(store);
    server.method_named("deposit", handler).start(transport).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_saves_its_events_once() {
    let transport = World::in_memory().transport().await;
    let (store, accounts) = in_memory();
    let accounts = accounts.publish_to(&EventBus::new(&transport).await.unwrap());
    let first = start(&transport, &store, &accounts, Duration::MAX).await;
    let client = RpcClient::new(&transport).await.unwrap();
    let call = async |key: &str| {
        let options = CallOptions::default().with_idempotency_key(key).with_timeout(100 * SECOND);
        client.call_named::<_, u64>("bank", "deposit", &5, options.idempotent(true)).await
    };
    let crash = async {
        while accounts.position("7").await.unwrap() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        drop(first);
        let _second = start(&transport, &store, &accounts, Duration::ZERO).await;
        pending::<()>().await;
    };
    let calls = async {
        assert_eq!(call("1").await.unwrap(), 5);
        assert_eq!(call("1").await.unwrap(), 5);
        let (one, other) = tokio::join!(call("2"), call("3"));
        assert_eq!(one.unwrap() + other.unwrap(), 10 + 15);
    };
    tokio::select! { () = calls => {} () = crash => {} }

    let events = store.events(&EventQuery::all(9)).await.unwrap();
    let messages = store.messages(0, 9).await.unwrap();
    assert_eq!((events.len(), messages.len()), (3, 3));
    let published = messages[0].envelope().unwrap().message;
    assert!(published.causation_id.is_some_and(|id| id != events[0].id.to_string()));
}

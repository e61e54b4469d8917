//! Effects that are committed together with the reply, by [`Context::completion`].

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::Transport;
use postrider_patterns::{
    CallOptions, Context, ErrorClass, HandlerError, RpcClient, RpcError, RpcServer, Running, Store,
    codes,
    store::{Expected, InMemoryStore, ItemChange, ItemQuery},
};
use tokio::time::{sleep, timeout};

use crate::{
    rpc::client,
    support::{Log, SECOND, World, in_time, tests},
};

tests! {
    in_memory:
        concurrent_changes_of_an_item_are_all_kept,
        a_crash_after_the_commit_loses_and_repeats_nothing,
        a_handler_that_has_lost_its_request_commits_nothing,
        the_lease_is_not_renewed_during_a_commit,
        a_handler_that_fails_after_its_commit_has_succeeded,
        effects_without_an_idempotency_key_are_repeated,
        permanent_conflicts_are_returned_before_the_deadline,
        a_reply_needs_a_durable_store;
}

/// A bank with one account, in a store that several servers use.
#[derive(Clone)]
struct Bank {
    store: Arc<dyn Store>,
    /// The balances that handlers have read.
    runs: Log<u64>,
}

impl Bank {
    fn new(transport: &Arc<dyn Transport>) -> Self {
        let store = Arc::new(InMemoryStore::new(transport.env().clone()));
        Self { store, runs: Log::default() }
    }

    /// Starts a server. Its handler waits between its parts.
    async fn start(&self, transport: &Arc<dyn Transport>, wait: [Duration; 3]) -> Running {
        let bank = self.clone();
        let deposit = move |cents: u64, context: Context| {
            let bank = bank.clone();
            async move { bank.deposit(cents, &context, wait).await }
        };
        let server = RpcServer::new("bank").concurrency(100).idempotent_with(&self.store);
        server.method_named("deposit", deposit).start(transport).await.unwrap()
    }

    async fn deposit(
        &self,
        cents: u64,
        context: &Context,
        wait: [Duration; 3],
    ) -> Result<u64, HandlerError> {
        let (balance, version) = self.balance().await;
        self.runs.push(balance);
        sleep(wait[0]).await;
        let balance = balance + cents;
        let expected = version.map_or(Expected::Absent, Expected::Version);
        let account = ItemChange::put("account", "1", balance.to_string()).expect(expected);
        let changes = context.completion().await?.reply(&balance)?.item(account);
        sleep(wait[1]).await;
        self.store.commit(changes).await?;
        sleep(wait[2]).await;
        Ok(balance)
    }

    async fn balance(&self) -> (u64, Option<u64>) {
        let account = self.store.items(&ItemQuery::new("account", 1)).await.unwrap().pop();
        account.map_or((0, None), |account| {
            let balance = std::str::from_utf8(&account.data).unwrap().parse().unwrap();
            (balance, Some(account.version))
        })
    }
}

const MOMENT: Duration = Duration::from_millis(1);

fn with_key(key: impl Into<String>) -> CallOptions {
    CallOptions::default().with_idempotency_key(key).with_timeout(100 * SECOND)
}

async fn deposit(client: &RpcClient, options: CallOptions) -> Result<u64, RpcError> {
    client.call_named("bank", "deposit", &1_u64, options.idempotent(true)).await
}

async fn concurrent_changes_of_an_item_are_all_kept(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    let _servers = join_all([(); 3].map(|()| bank.start(&transport, [MOMENT; 3]))).await;
    let client = client(&transport).await;
    let mut replies = Vec::new();
    for _ in 0..2 {
        let calls = (0..30).map(|key: u32| deposit(&client, with_key(key.to_string())));
        let balances: Vec<_> = join_all(calls).await.into_iter().map(Result::unwrap).collect();
        replies.push(balances);
    }
    assert_eq!(replies[0], replies[1], "repeated requests receive the same replies");
    replies[0].sort_unstable();
    assert!(replies[0].iter().copied().eq(1..=30), "{replies:?}");
    assert_eq!(bank.balance().await.0, 30);
    assert!(bank.runs.len() > 30, "there were conflicts");
}

async fn a_crash_after_the_commit_loses_and_repeats_nothing(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    let first = bank.start(&transport, [MOMENT, MOMENT, Duration::MAX]).await;
    let client = client(&transport).await;
    let call = deposit(&client, with_key("1"));
    let crash = async {
        in_time(async {
            while bank.balance().await.0 == 0 {
                sleep(MOMENT).await;
            }
        })
        .await;
        let _second = bank.start(&transport, [MOMENT; 3]).await;
        drop(first);
        pending::<()>().await;
    };
    tokio::select! {
        reply = call => assert_eq!(reply.unwrap(), 1),
        () = crash => {}
    }
    assert_eq!((bank.balance().await.0, bank.runs.len()), (1, 1));
}

async fn a_handler_that_has_lost_its_request_commits_nothing(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    // Longer than the lease.
    let _server = bank.start(&transport, [MOMENT, 40 * SECOND, MOMENT]).await;
    let client = client(&transport).await;
    let withdraw = async {
        sleep(SECOND).await;
        client.withdraw("bank", "deposit", "1", with_key("undo")).await
    };
    let (late, withdrawn) = tokio::join!(deposit(&client, with_key("1")), withdraw);
    assert!(withdrawn.unwrap(), "the handler has run");
    assert_eq!(late.unwrap_err().class(), ErrorClass::Transient);
    assert_eq!(deposit(&client, with_key("1")).await.unwrap_err().code(), codes::WITHDRAWN);
    // An undo before the step.
    assert!(!client.withdraw("bank", "deposit", "2", with_key("undo 2")).await.unwrap());
    assert_eq!(deposit(&client, with_key("2")).await.unwrap_err().code(), codes::WITHDRAWN);
    assert_eq!(bank.balance().await.0, 0);
}

async fn the_lease_is_not_renewed_during_a_commit(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    let _server = bank.start(&transport, [45 * SECOND, 14 * SECOND, MOMENT]).await;
    let reply = deposit(&client(&transport).await, with_key("1")).await;
    assert_eq!((reply.unwrap(), bank.runs.len()), (1, 1));
}

async fn a_handler_that_fails_after_its_commit_has_succeeded(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    let server = RpcServer::new("bank").idempotent_with(&bank.store);
    let deposit_and_fail = move |cents: u64, context: Context| {
        let bank = bank.clone();
        async move {
            bank.deposit(cents, &context, [MOMENT; 3]).await?;
            Err::<u64, _>(HandlerError::rejected("LATE", "too late"))
        }
    };
    let _server = server.method_named("deposit", deposit_and_fail).start(&transport).await.unwrap();
    assert_eq!(deposit(&client(&transport).await, with_key("1")).await.unwrap(), 1);
}

async fn effects_without_an_idempotency_key_are_repeated(world: &World) {
    let transport = world.transport().await;
    let bank = Bank::new(&transport);
    let _server = bank.start(&transport, [MOMENT; 3]).await;
    let client = client(&transport).await;
    let calls = [(); 5].map(|()| async {
        client.call_named::<_, u64>("bank", "deposit", &1_u64, CallOptions::default()).await
    });
    join_all(calls).await.into_iter().for_each(|reply| assert!(reply.is_ok(), "{reply:?}"));
    assert_eq!(bank.balance().await.0, 5);
}

async fn permanent_conflicts_are_returned_before_the_deadline(world: &World) {
    let transport = world.transport().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let in_handler = Arc::clone(&store);
    let create = move |(): (), context: Context| {
        let store = Arc::clone(&in_handler);
        async move {
            let order = ItemChange::put("order", "7", "").expect(Expected::Absent);
            store.commit(context.completion().await?.reply(&())?.item(order)).await?;
            Ok(())
        }
    };
    let server = RpcServer::new("shop").idempotent_with(&store).method_named("create", create);
    let _server = server.start(&transport).await.unwrap();
    let client = client(&transport).await;
    let create = async |key, seconds: u32| {
        let options = with_key(key).with_timeout(seconds * SECOND);
        let call = client.call_named::<_, ()>("shop", "create", &(), options);
        timeout(31 * SECOND, call).await.unwrap()
    };
    create("1", 1).await.unwrap();
    for seconds in [1, 100] {
        assert_eq!(create("2", seconds).await.unwrap_err().class(), ErrorClass::Conflict);
    }
}

async fn a_reply_needs_a_durable_store(world: &World) {
    let transport = world.transport().await;
    let method = |(): (), context: Context| async move {
        context.completion().await?;
        Ok(())
    };
    let server = RpcServer::new("shop").method_named("buy", method);
    let _server = server.start(&transport).await.unwrap();
    let client = client(&transport).await;
    let reply = client.call_named::<_, ()>("shop", "buy", &(), with_key("1")).await;
    let error = reply.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unsupported);
    assert!(error.to_string().contains("idempotent_with"), "{error}");
}

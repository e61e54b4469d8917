//! How long idempotency keys and replies are kept.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::SeqCst},
    },
    time::Duration,
};

use postrider_core::{HeaderValue, Headers};
use postrider_patterns::{
    CallOptions, Context, ErrorClass, RpcClient, RpcServer,
    idempotency::{
        Claim, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore, StoredReply,
    },
};
use tokio::time::sleep;

use super::{deduplicate_by_params, start_slow_worker};
use crate::support::{HOUR, Log, Patterns, SECOND, World, database::Database, tests};

tests! {
    in_memory:
        messages_are_duplicates_for_the_retention,
        replies_are_kept_for_the_retention,
        a_short_retention_does_not_end_a_claim,
        only_readable_replies_are_stored;
}

async fn messages_are_duplicates_for_the_retention(world: &World) {
    let transport = world.transport().await;
    let store = || Database::new(transport.env()).1;
    for (retention, deduplicate) in [
        (HOUR, deduplicate_by_params().retention(HOUR)),
        (HOUR, deduplicate_by_params().retention(HOUR).durable(&store())),
        (720 * HOUR, deduplicate_by_params().durable(&store()).retention(720 * HOUR)),
    ] {
        let log = Log::default();
        for (pause, handled) in [(retention - 60 * SECOND, 1), (120 * SECOND, 1), (SECOND, 2)] {
            let running = start_slow_worker(&transport, deduplicate.clone(), &log).await;
            world.submit(&transport, [1]).await;
            sleep(2 * SECOND).await;
            assert_eq!(log.len(), handled, "{retention:?}");
            running.stop(SECOND).await;
            sleep(pause).await;
        }
    }
}

async fn replies_are_kept_for_the_retention(world: &World) {
    let transport = world.transport().await;
    let (_, store) = Database::new(transport.env());
    let keys = DurableIdempotencyStore::new(&store).with_env(transport.env());
    let client = RpcClient::new(&transport).await.unwrap();
    for (name, server) in [
        ("a", RpcServer::new("a").idempotency_retention(HOUR)),
        ("b", RpcServer::new("b").idempotency_retention(HOUR).idempotent_with(&store)),
        ("c", RpcServer::new("c").idempotency_store(Arc::new(keys.with_retention(HOUR)))),
    ] {
        let runs = AtomicU8::new(1);
        let count = move |(): (), _: Context| ready(Ok(runs.fetch_add(1, SeqCst)));
        let _server = server.method_named("count", count).start(&transport).await.unwrap();
        for (pause, expected) in [(SECOND, 1), (HOUR - SECOND, 1), (2 * SECOND, 2)] {
            sleep(pause).await;
            let options = CallOptions::default().with_idempotency_key("7");
            let reply: u8 = client.call_named(name, "count", &(), options).await.unwrap();
            assert_eq!(reply, expected, "{name}");
        }
    }
    // The key of the server `b` has expired since.
    assert_eq!(store.count_items("idempotency_key").await.unwrap(), 1);
}

fn claim(owner: u128) -> Claim {
    Claim::new(IdempotencyKey::new(["test"]), uuid::Uuid::from_u128(owner))
}

async fn a_short_retention_does_not_end_a_claim(world: &World) {
    let env = world.transport().await.env().clone();
    for retention in [Duration::ZERO, Duration::MAX] {
        let keys = DurableIdempotencyStore::new(&Database::new(&env).1).with_env(&env);
        let keys = keys.with_retention(retention);
        keys.claim(&claim(1), HOUR).await.unwrap();
        sleep(HOUR / 2).await;
        assert_eq!(keys.claim(&claim(2), HOUR).await.unwrap(), ClaimStatus::InProgress);
        keys.complete(&claim(1), None).await.unwrap();
        assert_eq!(keys.claim(&claim(2), HOUR).await.unwrap(), ClaimStatus::Completed(None));
    }
}

async fn only_readable_replies_are_stored(world: &World) {
    let keys = DurableIdempotencyStore::new(&Database::new(world.transport().await.env()).1);
    let reply = |value| Some(StoredReply::new("", "".into(), Headers::from_iter([("x", value)])));
    let deep = (0..600).fold(HeaderValue::Int(1), |value, _| HeaderValue::List(vec![value]));
    assert_eq!(
        keys.complete(&claim(1), reply(deep)).await.unwrap_err().class(),
        ErrorClass::Invalid
    );

    keys.complete(&claim(1), reply(HeaderValue::List(vec![HeaderValue::Null]))).await.unwrap();
    let expected = ClaimStatus::Completed(reply(HeaderValue::List(vec![HeaderValue::Null])));
    assert_eq!(keys.claim(&claim(2), HOUR).await.unwrap(), expected);
}

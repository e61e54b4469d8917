//! Compares a stored answer of the query cache with a lookup in moka, the cache that it uses.
//!
//! `cargo bench -p postrider-benches --bench query_cache`

use std::sync::Arc;

use criterion::{Criterion, criterion_group, criterion_main};
use futures_util::FutureExt;
use moka::sync::Cache;
use postrider_patterns::{HandlerError, QueryCache, Request, Store, store::InMemoryStore};
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

#[derive(Serialize, Deserialize)]
struct GetUser {
    user_id: String,
}

impl Request for GetUser {
    const METHOD: &'static str = "get_user";
    type Reply = User;
}

#[derive(Clone, Serialize, Deserialize)]
struct User {
    name: String,
    email: String,
}

fn ann() -> User {
    User { name: "Ann".to_owned(), email: "ann@example.com".to_owned() }
}

fn lookups(criterion: &mut Criterion) {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let _context = runtime.enter();
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let cache = runtime.block_on(QueryCache::new(&store)).expect("a cache");
    let moka = Cache::new(10_000);
    moka.insert("user-7".to_owned(), ann());

    let mut group = criterion.benchmark_group("lookup of a stored answer");
    group.bench_function("moka", |bench| bench.iter(|| moka.get("user-7")));
    let query = GetUser { user_id: "user-7".to_owned() };
    let load = |_| async { Ok::<_, HandlerError>(ann()) };
    group.bench_function("query cache", |bench| {
        bench.iter(|| cache.get(&query, ["user/user-7"], load).now_or_never());
    });
    group.finish();
}

criterion_group!(benches, lookups);
criterion_main!(benches);

//! Tasks whose handlers commit while PostgreSQL refuses their role.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use postrider::{core::Env, prelude::*, store::ItemChange};
use postrider_testkit::wait::{eventually, eventually_async};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::common::{sql_client, variable};

const FAULT_TIME: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize, Task)]
#[task("put")]
struct Put(u32);

async fn put(post: Postrider, Put(number): Put) -> Result<(), HandlerError> {
    post.commit(Changes::new().item(ItemChange::put("row", number.to_string(), "done"))).await?;
    Ok(())
}

/// `fault` and `repair` are statements about the role and database `NAME`. The health must name the `cause`.
async fn survives(fault: &str, repair: &str, cause: &str) -> Result<(), HandlerError> {
    let server = variable("POSTRIDER_POSTGRES_URL");
    let name = format!("test_{}", Env::system().new_id().simple());
    let admin = sql_client(&server).await;
    let execute = async |sql: &str| admin.batch_execute(&sql.replace("NAME", &name)).await;
    execute("create role NAME login password 'first'").await?;
    execute("create database NAME owner NAME").await?;
    let (address, _) = server.rsplit_once('/').expect("a URL with a database");
    let host = address.rsplit(['@', '/']).next().expect("a host");
    let store = format!("postgres://{name}:first@{host}/{name}");
    let post =
        Postrider::new(&(Arc::new(postrider::inmemory::InMemory::connect("memory://")?) as _))
            .with_store(&postrider::store(&store).await?);
    let service = post.service("rows").task(put);
    let service = service.worker(Put::QUEUE, |it| it.retry(RetryPolicy::never())).start().await?;

    let (client, submitted) = (post.clone(), Arc::new(AtomicU32::new(0)));
    let counter = Arc::clone(&submitted);
    let load = tokio::spawn(async move {
        loop {
            let number = counter.load(Ordering::Relaxed);
            client.submit(&Put(number)).await.expect("the broker works");
            counter.fetch_add(1, Ordering::Relaxed);
            sleep(Duration::from_millis(5)).await;
        }
    });
    let health = || service.monitor().health();
    let stats =
        || health().parts.into_iter().find(|it| it.queue.contains("put")).map(|it| it.stats);
    eventually(stats, |stats| stats.is_some_and(|it| it.acked >= 20)).await;
    execute(fault).await?;
    // A session keeps the rights and settings with which it has begun.
    let end_sessions =
        "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'NAME'";
    execute(end_sessions).await?;
    eventually(health, |health| {
        health.problems.iter().any(|it| it.part.is_some() && it.message.contains(cause))
    })
    .await;
    sleep(FAULT_TIME).await;
    execute(repair).await?;
    load.abort();
    assert!(load.await.is_err_and(|ended| ended.is_cancelled()));

    let (store, submitted) = (post.store()?, u64::from(submitted.load(Ordering::Relaxed)));
    let rows = async || store.count_items("row").await.ok();
    eventually_async(rows, |rows| *rows >= Some(submitted)).await;
    let stats = stats().expect("the worker");
    assert_eq!((stats.dead_lettered, stats.retried), (0, 0));
    assert!(service.stop().await.is_clean());
    execute("drop database NAME with (force)").await?;
    Ok(execute("drop role NAME").await?)
}

#[tokio::test]
async fn tasks_wait_for_a_login() -> Result<(), HandlerError> {
    survives("alter role NAME nologin", "alter role NAME login", "not permitted to log in").await
}

#[tokio::test]
async fn tasks_wait_for_a_read_only_database() -> Result<(), HandlerError> {
    let set = |value| format!("alter database NAME set default_transaction_read_only = {value}");
    survives(&set("on"), &set("off"), "read-only").await
}

#[tokio::test]
async fn tasks_wait_for_connections() -> Result<(), HandlerError> {
    let limit = |number| format!("alter role NAME connection limit {number}");
    survives(&limit(0), &limit(-1), "too many connections").await
}

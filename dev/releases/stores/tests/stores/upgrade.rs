//! Today's code continues the work in the fixtures.

use std::sync::Arc;

use futures_util::future::join_all;
use postrider::{
    Store,
    core::{Env, Error, ErrorKind},
    store::{EventQuery, INDEXES, IndexKeys, Indexed, ItemChange, ItemQuery, ItemSearch, Position},
};
use postrider_compat_entities::Age;
use postrider_compat_stores::{resume, resume_after_retention};
use postrider_patterns::upgrade;
use postrider_testkit::hooks::{Call, HookedStore, Hooks};

use crate::{
    clock::When,
    database::Database,
    postgres::Postgres,
    releases::{
        LAST, WITH_CLIENT, WITH_ENTITIES, WITH_JOBS, WITH_REPAIRS, WITH_STORES, WITH_WORKFLOWS,
    },
    sqlite::Sqlite,
};

/// Opens a fixture of each release at both times. The programs mostly wait, so they run together.
async fn resume_each<D: Database>(
    versions: &[&str],
    fixture: &str,
    resume: impl AsyncFn(&D, &Arc<dyn Store>, &Env, When),
) {
    let cases = versions.iter().flat_map(|version| When::BOTH.map(|when| (*version, when)));
    join_all(cases.map(async |(version, when)| {
        let (database, clock) = D::released(version, fixture, when).await;
        let applied = D::MIGRATIONS.len() - database.missing_migrations().await;
        match version {
            "0.1.1" => assert_eq!(applied, 1),
            LAST => {
                assert_eq!(
                    applied,
                    D::RELEASED_MIGRATIONS,
                    "each released script needs a checksum"
                );
            }
            _ => {}
        }
        resume(&database, &database.open(&clock).await, &clock, when).await;
        assert_eq!(database.missing_migrations().await, 0);
        database.delete().await;
        // A failed test shows which cases had passed.
        println!("{fixture} of {version}, {when:?}: passed");
    }))
    .await;
}

async fn resumes_released_data<D: Database>() {
    resume_each::<D>(WITH_STORES, "stores", async |_, store, env, when| match when {
        When::Written => resume(store, env).await,
        When::YearsLater => resume_after_retention(store, env).await,
    })
    .await;
}

async fn resumes_released_jobs<D: Database>() {
    resume_each::<D>(WITH_JOBS, "jobs", async |_, store, env, _| {
        postrider_compat_jobs::store::resume(store, env).await;
    })
    .await;
    resume_each::<D>(WITH_CLIENT, "client", async |_, store, env, _| {
        postrider_compat_client::store::resume(store, env).await;
    })
    .await;
}

async fn resumes_released_workflows<D: Database>() {
    resume_each::<D>(WITH_WORKFLOWS, "workflows", async |_, store, env, _| {
        postrider_compat_workflows::store::resume(store, env).await;
    })
    .await;
}

async fn resumes_released_repairs<D: Database>() {
    resume_each::<D>(WITH_REPAIRS, "repairs", async |_, store, env, _| {
        postrider_compat_repairs::resume(store, env).await;
    })
    .await;
}

async fn resumes_released_entities<D: Database>() {
    resume_each::<D>(WITH_ENTITIES, "entities", async |database, store, env, when| {
        let age = match when {
            When::Written => Age::Minutes,
            When::YearsLater => Age::Years,
        };
        postrider_compat_entities::resume(&database.url(), store, env, age).await;
    })
    .await;
}

async fn repairs_what_no_instance_looks_for<D: Database>() {
    let (database, clock) = D::released("0.1.6", "entities", When::Written).await;
    // An erasure that has left its origins, and a wait for a task without a notice.
    let damage = format!(
        "delete from {prefix}events where stream = 'account/bob';
        insert into {prefix}items (kind, key, version, data)
        select 'postrider.saga_mail', 'task/7', 1, data from {prefix}events where position = 1",
        prefix = D::RELEASED_PREFIX
    );
    database.execute(&damage).await;
    let store = database.open(&clock).await;

    let wait = store.item("postrider.saga_mail", "task/7").await.unwrap().unwrap();
    assert!(wait.due.is_some_and(|due| due <= store.timestamp()), "{wait:?}");
    assert_eq!(store.count_items("postrider.event_origin").await.unwrap(), 0);
    let mut all = EventQuery::all(usize::MAX);
    all.needs_origins = true;
    let events = store.events(&all).await.unwrap();
    let with_origin: Vec<_> = events.iter().filter(|event| event.origin.is_some()).collect();
    assert!(matches!(&with_origin[..], [a, b] if a.stream == b.stream), "{with_origin:?}");
    database.delete().await;
}

/// Lets each commit succeed, but loses its answer.
#[derive(Debug)]
struct Crashes;

impl Hooks for Crashes {
    async fn after(&self, call: Call<'_>, _: usize) -> postrider::Result<()> {
        call.changes.map_or(Ok(()), |_| Err(Error::new(ErrorKind::Unknown, "commit", "killed")))
    }
}

async fn indexes_each_fixture_despite_a_crash_after_each_batch<D: Database>() {
    let fixtures = [
        (WITH_STORES, "stores"),
        (WITH_JOBS, "jobs"),
        (WITH_CLIENT, "client"),
        (WITH_WORKFLOWS, "workflows"),
        (WITH_REPAIRS, "repairs"),
        (WITH_ENTITIES, "entities"),
    ];
    let cases =
        fixtures.iter().flat_map(|(versions, name)| versions.iter().map(move |it| (it, name)));
    let counts = join_all(cases.map(async |(version, fixture)| {
        let (database, clock) = D::released(version, fixture, When::Written).await;
        let applied = D::MIGRATIONS.len() - database.missing_migrations().await;
        // Without its marker, the store opens as the scripts have left it.
        let hide = format!(
            "update {}items set kind = 'hidden' where kind = 'postrider.upgrade'",
            D::PREFIX
        );
        database
            .execute(&format!("begin; {} {hide}; commit", D::MIGRATIONS[applied..].concat()))
            .await;
        let store = database.open(&clock).await;
        database
            .execute(&format!(
                "update {}items set kind = 'postrider.upgrade' where kind = 'hidden'",
                D::PREFIX
            ))
            .await;
        while upgrade::run(&*HookedStore::new(&store, Crashes)).await.is_err() {}

        let mut count = 0;
        for kind in ["postrider.task", "saga", "finished_saga"] {
            let mut expected = [const { Vec::new() }; INDEXES];
            for item in store.items(&ItemQuery::new(kind, usize::MAX)).await.unwrap() {
                let mut change = ItemChange::put(kind, &*item.key, item.data);
                change.owner = item.owner;
                let keys = upgrade::index_keys(&change);
                let is_found = keys != IndexKeys::default() || item.owner.is_some();
                assert!(is_found, "{fixture} of {version}: {}", item.key);
                for (expected, key) in expected.iter_mut().zip(keys.all()) {
                    expected.extend(key.map(|key| Position::new(key, &*item.key)));
                }
                count += 1;
            }
            for (index, mut expected) in expected.into_iter().enumerate() {
                expected.sort();
                let found =
                    store.search(&ItemSearch::new(kind, index, b"", usize::MAX)).await.unwrap();
                assert!(found.iter().map(Indexed::position).eq(expected), "{fixture} of {version}");
            }
        }
        assert_eq!(store.count_items("postrider.saga_trace").await.unwrap(), 0);
        drop(store);
        database.delete().await;
        count
    }));
    assert!(counts.await.into_iter().sum::<usize>() > 100);
}

async fn ignores_unknown_additions<D: Database>() {
    let (database, clock) = D::released(WITH_STORES[0], "stores", When::Written).await;
    drop(postrider::store(&database.url()).await.unwrap());
    database.apply_unknown_addition().await;
    assert_eq!(database.missing_migrations().await, 0);
    resume(&database.open(&clock).await, &clock).await;
    database.delete().await;
}

#[tokio::test]
async fn resumes_released_data_in_sqlite() {
    resumes_released_data::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_data_in_postgres() {
    resumes_released_data::<Postgres>().await;
}

#[tokio::test]
async fn resumes_released_jobs_in_sqlite() {
    resumes_released_jobs::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_jobs_in_postgres() {
    resumes_released_jobs::<Postgres>().await;
}

#[tokio::test]
async fn resumes_released_workflows_in_sqlite() {
    resumes_released_workflows::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_workflows_in_postgres() {
    resumes_released_workflows::<Postgres>().await;
}

#[tokio::test]
async fn resumes_released_repairs_in_sqlite() {
    resumes_released_repairs::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_repairs_in_postgres() {
    resumes_released_repairs::<Postgres>().await;
}

#[tokio::test]
async fn resumes_released_entities_in_sqlite() {
    resumes_released_entities::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn resumes_released_entities_in_postgres() {
    resumes_released_entities::<Postgres>().await;
}

#[tokio::test]
async fn repairs_released_origins_and_waits_in_sqlite() {
    repairs_what_no_instance_looks_for::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn repairs_released_origins_and_waits_in_postgres() {
    repairs_what_no_instance_looks_for::<Postgres>().await;
}

#[tokio::test]
async fn ignores_unknown_additions_in_sqlite() {
    ignores_unknown_additions::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn ignores_unknown_additions_in_postgres() {
    ignores_unknown_additions::<Postgres>().await;
}

#[tokio::test]
async fn indexes_released_tasks_and_sagas_in_sqlite() {
    indexes_each_fixture_despite_a_crash_after_each_batch::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn indexes_released_tasks_and_sagas_in_postgres() {
    indexes_each_fixture_despite_a_crash_after_each_batch::<Postgres>().await;
}

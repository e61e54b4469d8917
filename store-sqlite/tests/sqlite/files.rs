//! Files that other programs have created, locked or filled, and processes that are killed.

use std::{
    error::Error,
    fs,
    path::PathBuf,
    sync::{Arc, mpsc},
};

use futures_util::future::try_join_all;
use postrider_core::{Address, Envelope, ErrorKind, Message};
use postrider_patterns::store::{Changes, Expected, ItemChange, ItemQuery, OutboxQuery, Store};
use postrider_store_sqlite::{MIGRATIONS, SqliteStore, rusqlite::Connection};
use postrider_testkit::durability;
use tempfile::TempDir;

type AnyError = Box<dyn Error + Send + Sync>;

fn file() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("test.db");
    (folder, path)
}

async fn assert_open_fails(path: &std::path::Path, kind: ErrorKind, reason: &str) {
    let error = SqliteStore::open(path).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
}

#[tokio::test]
async fn adds_its_tables_to_an_existing_database_once() {
    let (_folder, path) = file();
    let user = Connection::open(&path).unwrap();
    user.execute_batch("create table orders (id integer); insert into orders values (7)").unwrap();

    assert_eq!(SqliteStore::missing_migrations(&path).await.unwrap(), MIGRATIONS.len());
    for number in [1, 2] {
        let store = SqliteStore::open(&path).await.unwrap();
        assert_eq!(SqliteStore::missing_migrations(&path).await.unwrap(), 0);
        store.commit(Changes::new().append("j", number, "")).await.unwrap();
    }
    let count = |table: &str| {
        user.query_row(&format!("select count(*) from {table}"), [], |row| row.get::<_, i64>(0))
    };
    assert_eq!(count("orders").unwrap(), 1);
    assert_eq!(count("postrider_migrations").unwrap(), MIGRATIONS.len() as i64);
    assert_eq!(count("postrider_store_journal").unwrap(), 2);
}

#[tokio::test]
async fn refuses_tables_of_a_newer_version() {
    let (_folder, path) = file();
    drop(SqliteStore::open(&path).await.unwrap());
    let newer = "insert into postrider_migrations (version) values (1000)";
    Connection::open(&path).unwrap().execute(newer, []).unwrap();
    assert_open_fails(&path, ErrorKind::Unsupported, "update the program").await;
}

#[tokio::test]
async fn a_damaged_message_does_not_hide_the_others() {
    let (_folder, path) = file();
    let store = SqliteStore::open(&path).await.unwrap();
    let insert = "insert into postrider_store_outbox (key, data) values ('a', x'c1')";
    Connection::open(&path).unwrap().execute(insert, []).unwrap();
    let message = Envelope::new(Address::queue("q"), Message::new("1"));
    store.commit(Changes::new().publish("a", message.clone())).await.unwrap();
    let messages = store.outbox(&OutboxQuery::all(10)).await.unwrap();
    let envelopes: Vec<_> = messages.iter().map(|queued| queued.message.envelope().ok()).collect();
    assert_eq!(envelopes, [None, Some(message)]);
}

#[tokio::test]
async fn explains_why_a_file_cannot_be_opened() {
    let (folder, path) = file();
    fs::write(&path, "text ".repeat(1_000)).unwrap();
    assert_open_fails(&path, ErrorKind::Invalid, "not an SQLite database").await;
    assert_open_fails(&folder.path().join("missing/test.db"), ErrorKind::Invalid, "folder").await;
    assert_open_fails(":memory:".as_ref(), ErrorKind::Unsupported, "write-ahead log").await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn names_the_permission_that_is_missing() {
    use std::{
        env,
        os::unix::fs::{MetadataExt, PermissionsExt},
        path::Path,
    };
    const FOLDER: &str = "POSTRIDER_TEST_FOLDER";
    const NOBODY: u32 = 65_534;
    if let Some(folder) = env::var_os(FOLDER) {
        for (file, reason) in [
            ("read-only/new.db", "may not write to the folder"),
            ("closed/inner/new.db", "may not enter"),
            ("unreadable.db", "may not read and write"),
        ] {
            assert_open_fails(&Path::new(&folder).join(file), ErrorKind::Unauthorized, reason)
                .await;
        }
        return;
    }
    let (folder, _) = file();
    let set_mode = |name, mode| {
        fs::set_permissions(folder.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    for name in ["read-only", "closed/inner"] {
        fs::create_dir_all(folder.path().join(name)).unwrap();
    }
    fs::write(folder.path().join("unreadable.db"), "").unwrap();
    for (name, mode) in [("", 0o777), ("read-only", 0o555), ("closed", 0), ("unreadable.db", 0)] {
        set_mode(name, mode);
    }
    // Root has all permissions. Another user may be unable to follow the path of this program.
    let mut child = tokio::process::Command::new("/proc/self/exe");
    if fs::metadata(&folder).unwrap().uid() == 0 {
        child.uid(NOBODY).gid(NOBODY);
    }
    child.args(["--exact", "files::names_the_permission_that_is_missing"]);
    let output = child.env(FOLDER, folder.path()).output().await.unwrap();
    set_mode("closed", 0o700);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("1 passed"), "{text}");
}

#[tokio::test]
async fn reports_a_locked_file() {
    let (_folder, path) = file();
    let store = SqliteStore::open(&path).await.unwrap();
    let other = Connection::open(&path).unwrap();
    other.execute_batch("begin immediate").unwrap();
    let error = store.commit(Changes::new().append("j", 1, "")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("locked"), "{error}");

    other.execute_batch("commit").unwrap();
    store.commit(Changes::new().append("j", 1, "")).await.unwrap();
}

#[tokio::test]
async fn continues_after_the_disk_was_full() {
    let (_folder, path) = file();
    let store = SqliteStore::open(&path).await.unwrap();
    let limit = async |pages: u32| {
        store
            .transaction(move |tx| {
                Ok::<_, AnyError>(tx.pragma_update(None, "max_page_count", pages)?)
            })
            .await
    };
    limit(20).await.unwrap();
    assert_eq!(store.last_disk_full(), None);
    let large = Changes::new().append("j", 1, vec![0; 1_000_000]);
    let error = store.commit(large.clone()).await.unwrap_err();
    assert!(store.last_disk_full().is_some());
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("disk"), "{error}");
    assert!(store.journal("j", 1, 1).await.unwrap().is_empty());

    limit(1_000_000).await.unwrap();
    store.commit(large).await.unwrap();
}

#[tokio::test]
async fn failed_calls_do_not_affect_others_of_the_same_transaction() {
    let (_folder, path) = file();
    let store = SqliteStore::open(&path).await.unwrap();
    // Holds the thread, so that the following calls share a transaction.
    let (release, released) = mpsc::channel::<()>();
    let hold = store.transaction(move |_| Ok::<_, AnyError>(released.recv()?));
    let good = store.commit(Changes::new().append("a", 1, ""));
    let late = ItemChange::put("k", "1", "").expect(Expected::Version(1));
    let conflicting = store.commit(Changes::new().append("b", 1, "").item(late));
    let panicking = store.grouped_transaction(|tx| {
        tx.apply(&Changes::new().append("c", 1, ""))?;
        assert!(tx.is_autocommit(), "a panic of the test");
        Ok::<_, AnyError>(())
    });
    let last = store.commit(Changes::new().append("d", 1, ""));
    let unblock = async { release.send(()) };
    let (hold, good, conflicting, panicking, last, _) =
        tokio::join!(hold, good, conflicting, panicking, last, unblock);

    hold.unwrap();
    good.unwrap();
    last.unwrap();
    assert_eq!(conflicting.unwrap_err().kind(), ErrorKind::Conflict);
    assert!(panicking.unwrap_err().to_string().contains("panicked"));
    for (journal, entries) in [("a", 1), ("b", 0), ("c", 0), ("d", 1)] {
        assert_eq!(store.journal(journal, 1, 10).await.unwrap().len(), entries, "{journal}");
    }
}

#[tokio::test]
async fn own_tables_and_changes_are_committed_together() {
    let (_folder, path) = file();
    let store = SqliteStore::open(&path).await.unwrap();
    let mut work = store.subscribe(postrider_patterns::store::Topics::ALL);
    let order = |id: u32| {
        move |tx: &postrider_store_sqlite::Transaction<'_>| {
            tx.execute("create table if not exists orders (id integer primary key)", [])?;
            let created = Envelope::new(Address::queue("q"), Message::new("7"));
            let item = ItemChange::put("order", "7", "").expect(Expected::Absent);
            tx.apply(&Changes::new().item(item).publish("7", created))?;
            tx.execute("insert into orders values (?1)", [id])?;
            Ok::<_, AnyError>(tx.last_insert_rowid())
        }
    };
    assert_eq!(store.transaction(order(7)).await.unwrap(), 7);
    assert!(!work.take().is_empty());

    let conflict = store.transaction(order(8)).await.unwrap_err();
    assert!(conflict.to_string().contains("expected Absent"), "{conflict}");
    assert_eq!(store.outbox(&OutboxQuery::all(10)).await.unwrap().len(), 1);
    assert_eq!(store.items(&ItemQuery::new("order", 10)).await.unwrap().len(), 1);
    let orders = |tx: &postrider_store_sqlite::Transaction<'_>| {
        Ok::<_, AnyError>(
            tx.query_row("select count(*) from orders", [], |row| row.get::<_, u32>(0))?,
        )
    };
    assert_eq!(store.transaction(orders).await.unwrap(), 1);
    assert!(work.take().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_lookups_see_the_commits_of_another_connection() {
    let (_folder, path) = file();
    let writer = Arc::new(SqliteStore::open(&path).await.unwrap());
    let reader = Arc::new(SqliteStore::open(&path).await.unwrap());
    let tasks = (0..32).map(|key: u32| {
        let (writer, reader, key) = (Arc::clone(&writer), Arc::clone(&reader), key.to_string());
        tokio::spawn(async move {
            for version in 1..=10 {
                writer.commit(Changes::new().item(ItemChange::put("k", &key, ""))).await.unwrap();
                assert_eq!(reader.item("k", &key).await.unwrap().unwrap().version, version);
            }
        })
    });
    try_join_all(tasks).await.unwrap();
}

#[tokio::test]
async fn keeps_acknowledged_commits_of_killed_processes() {
    if let Some(path) = durability::database_of_child() {
        let store = SqliteStore::open(path).await.unwrap();
        return durability::write_until_killed(&store).await;
    }
    let (_folder, path) = file();
    let name = "files::keeps_acknowledged_commits_of_killed_processes";
    let acknowledged = durability::kill_writers(name, path.to_str().unwrap(), 1_000).await;
    let store = SqliteStore::open(&path).await.unwrap();
    durability::assert_complete(&store, &acknowledged).await;
}

//! Calls that wait for the writer at the same time do not fail together.

use std::{error::Error, fs, path::PathBuf, sync::mpsc};

use futures_util::future::{join, join_all};
use postrider_core::{Env, ErrorKind};
use postrider_patterns::store::{Changes, EventRecord, Expected, ItemChange, Store};
use postrider_store_sqlite::{SqliteStore, Transaction, rusqlite::Connection};
use tempfile::TempDir;
use tokio::sync::oneshot;

type AnyError = Box<dyn Error + Send + Sync>;

const CALLS: usize = 20;

const TABLES: &str = "
    create table orders (id integer primary key);
    create table customers (id integer primary key on conflict rollback);
    insert into customers values (1);
    create table deferred (customer integer references customers deferrable initially deferred);
    create table immediate (customer integer references customers);
    create table closed (id integer);
    create trigger closed before insert on closed begin select raise(rollback, 'it is closed'); end";

const JOURNALS: &str = "select cast(name as integer) from postrider_store_journal order by 1";

/// Statements that end or spoil the whole transaction, and a part of their error.
const FATAL: [(&str, &str); 8] = [
    ("insert into deferred values (2)", "FOREIGN KEY"),
    ("pragma defer_foreign_keys = on; insert into immediate values (2)", "FOREIGN KEY"),
    ("insert into customers values (1)", "UNIQUE"),
    ("insert or rollback into orders select * from orders", "UNIQUE"),
    ("insert into closed values (1)", "it is closed"),
    ("commit", "constraint"),
    ("rollback", "must not commit or roll back"),
    ("rollback; begin; insert into orders values (100)", "must not commit or roll back"),
];

struct File {
    store: SqliteStore,
    connection: Connection,
    path: PathBuf,
    _folder: TempDir,
}

impl File {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("test.db");
        let store = SqliteStore::open(&path).await.unwrap();
        let connection = Connection::open(&path).unwrap();
        connection.execute_batch(&format!("begin; {TABLES}; commit")).unwrap();
        Self { store, connection, path, _folder: folder }
    }

    /// Holds the writer until all calls wait for it.
    async fn together<T>(&self, calls: impl Future<Output = T>) -> T {
        let ((hold, held), (release, released)) = (oneshot::channel(), mpsc::channel());
        let holder = self.store.transaction(move |_| {
            hold.send(()).unwrap();
            Ok::<_, AnyError>(released.recv()?)
        });
        let calls = async {
            held.await.unwrap();
            join(calls, async { release.send(()).unwrap() }).await.0
        };
        let (holder, results) = join(holder, calls).await;
        holder.unwrap();
        results
    }

    fn numbers(&self, sql: &str) -> Vec<usize> {
        let mut statement = self.connection.prepare(sql).unwrap();
        let numbers = statement.query_map([], |row| row.get::<_, u32>(0)).unwrap();
        numbers.map(|number| number.unwrap() as usize).collect()
    }

    /// Checks that each order was stored once, except the `guilty` one, and deletes them.
    #[track_caller]
    fn assert_only_failure(&self, results: &[Result<(), AnyError>], guilty: usize, reason: &str) {
        let failed: Vec<_> = (0..CALLS).filter(|number| results[*number].is_err()).collect();
        assert_eq!(failed, [guilty], "{results:?}");
        let error = results[guilty].as_ref().unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        let others: Vec<_> = (0..CALLS).filter(|number| *number != guilty).collect();
        assert_eq!(self.numbers("select id from orders order by 1"), others);
        assert_eq!(self.numbers(JOURNALS), others);
        self.connection
            .execute_batch("delete from orders; delete from postrider_store_journal")
            .unwrap();
    }
}

fn journal(number: usize) -> Changes {
    Changes::new().append(number.to_string(), 1, "")
}

fn order(tx: &Transaction<'_>, number: usize) -> Result<(), AnyError> {
    tx.execute_batch(&format!("insert into orders values ({number})"))?;
    Ok(tx.apply(&journal(number))?)
}

/// Stores an order. The `guilty` one then runs `sql`.
fn order_or(
    sql: &'static str,
    number: usize,
    guilty: usize,
) -> impl Fn(&Transaction<'_>) -> Result<(), AnyError> {
    move |tx| {
        order(tx, number)?;
        Ok(tx.execute_batch(if number == guilty { sql } else { "" })?)
    }
}

#[tokio::test]
async fn only_the_guilty_transaction_fails() {
    let file = File::new().await;
    for ((sql, reason), guilty) in FATAL.into_iter().zip((0..CALLS).step_by(2)) {
        let calls = (0..CALLS).map(|number| file.store.transaction(order_or(sql, number, guilty)));
        file.assert_only_failure(&file.together(join_all(calls)).await, guilty, reason);
    }
}

#[tokio::test]
async fn only_the_guilty_transaction_of_a_group_fails() {
    let file = File::new().await;
    for ((sql, reason), guilty) in FATAL.into_iter().zip((1..CALLS).step_by(2)) {
        let call = |number| file.store.grouped_transaction(order_or(sql, number, guilty));
        file.assert_only_failure(
            &file.together(join_all((0..CALLS).map(call))).await,
            guilty,
            reason,
        );
    }
}

#[tokio::test]
async fn commits_share_a_transaction_and_pass_waiting_transactions() {
    let file = File::new().await;
    let (store, path) = (&file.store, &file.path);
    let count = |connection: &Connection| -> Result<u32, AnyError> {
        Ok(connection
            .query_row("select count(*) from postrider_store_journal", [], |row| row.get(0))?)
    };
    let other = Connection::open(path).unwrap();
    let calls = async {
        tokio::join!(
            store.transaction(|_| Ok::<_, AnyError>(())),
            store.transaction(move |tx| count(tx)),
            store.commit(journal(0)),
            store.grouped_transaction(move |tx| Ok::<_, AnyError>((count(tx)?, count(&other)?))),
        )
    };
    let (_, passed, _, written_and_committed) = file.together(calls).await;
    assert_eq!(passed.unwrap(), 1);
    assert_eq!(written_and_committed.unwrap(), (1, 0));
}

#[tokio::test]
async fn a_transaction_that_ignores_its_rollback_stores_nothing() {
    let file = File::new().await;
    let result = file.store.transaction(|tx| {
        order(tx, 1)?;
        tx.execute_batch("insert into closed values (1)").unwrap_err();
        let _ = order(tx, 2);
        Ok::<_, AnyError>(())
    });
    result.await.unwrap_err();
    assert_eq!(file.numbers("select count(*) from orders"), [0]);
}

#[tokio::test]
async fn only_the_guilty_commit_fails() {
    let file = File::new().await;
    for (sql, reason) in [FATAL[0], FATAL[2], FATAL[4]] {
        let triggers = format!(
            "drop trigger if exists each; drop trigger if exists guilty;
            create trigger each after insert on postrider_store_journal
                begin insert into orders values (new.name); end;
            create trigger guilty after insert on postrider_store_journal when new.name = '7' begin {sql}; end"
        );
        file.connection.execute_batch(&triggers).unwrap();
        let calls = (0..CALLS).map(async |number| Ok(file.store.commit(journal(number)).await?));
        file.assert_only_failure(&file.together(join_all(calls)).await, 7, reason);
    }
}

#[tokio::test]
async fn conflicts_leave_nothing_in_their_group() {
    let file = File::new().await;
    let late = || ItemChange::put("k", "1", "").expect(Expected::Version(1));
    let changes = [
        journal(0),
        journal(0).and(journal(1)),
        journal(2).item(late()),
        journal(2).and(journal(3)),
        journal(4).and(journal(3)),
    ];
    let results = file.together(join_all(changes.map(|it| file.store.commit(it)))).await;
    let kinds: Vec<_> = results.into_iter().map(|it| it.err().map(|error| error.kind())).collect();
    let conflict = Some(ErrorKind::Conflict);
    assert_eq!(kinds, [None, conflict, conflict, None, conflict]);
    assert_eq!(file.numbers(JOURNALS), [0, 2, 3]);
}

#[tokio::test]
async fn a_commit_that_is_too_large_for_the_disk_fails_alone() {
    let file = File::new().await;
    let limit =
        |tx: &Transaction<'_>| Ok::<_, AnyError>(tx.pragma_update(None, "max_page_count", 50)?);
    file.store.transaction(limit).await.unwrap();
    let large = Changes::new().append("large", 1, vec![0; 1_000_000]);
    let calls = [journal(0), large, journal(1)].map(|changes| file.store.commit(changes));
    let results = file.together(join_all(calls)).await;
    let kinds: Vec<_> = results.into_iter().map(|it| it.err().map(|error| error.kind())).collect();
    assert_eq!(kinds, [None, Some(ErrorKind::Unavailable), None]);
}

#[tokio::test]
async fn erased_events_are_overwritten() {
    let file = File::new().await;
    let env = Env::system();
    let event = |stream: &str, version, size| EventRecord {
        stream: stream.to_owned(),
        version,
        id: env.new_id(),
        event_type: "noted".to_owned(),
        type_version: 1,
        time: env.timestamp(),
        data: format!("data of {stream}. ").repeat(size).into(),
        origin: None,
    };
    // Enough to split pages, and some that need pages of their own.
    for (version, size) in (1..=30).zip([1, 10, 1_000].into_iter().cycle()) {
        let events = [event("secret", version, size), event("public", version, 3)];
        file.store.commit(events.into_iter().fold(Changes::new(), Changes::event)).await.unwrap();
    }
    file.store.commit(Changes::new().erase_stream("secret")).await.unwrap();
    let files = [file.path.clone(), file.path.with_extension("db-wal")];
    let contents = files.map(|path| fs::read(path).unwrap()).concat();
    let contents = String::from_utf8_lossy(&contents);
    assert!(contents.contains("data of public"));
    assert!(!contents.contains("secret"));
}

//! The real last release runs on a store while today's code migrates it.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use postrider::{ErrorKind, prelude::*, sqlite::rusqlite::types::Value};
use postrider_compat_forgotten::{Account, Double, Order, Paid, serve};
use postrider_testkit::wait::{TIMEOUT, eventually, eventually_async};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};
use tokio_postgres::NoTls;

use crate::{database::Database, postgres::Postgres, sqlite::Sqlite};

const CAUSE: &str = "migrated to Postrider 0.2";

const TABLES: [&str; 4] = ["events", "journal", "items", "outbox"];

/// Each way in which an instance writes; see `dev/releases/forgotten`.
const WRITES: [&str; 10] = [
    "submit",
    "publish",
    "start another",
    "signal",
    "book",
    "erase",
    "join",
    "claim",
    "renew",
    "reassign",
];

fn old_program(url: &str) -> Command {
    let path = env::var("POSTRIDER_OLD_FORGOTTEN");
    let mut command = Command::new(path.expect("run eval \"$(scripts/old-program env)\""));
    command.arg(url).kill_on_drop(true);
    command
}

struct Old {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Old {
    fn start(url: &str) -> Self {
        let mut process =
            old_program(url).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { answers: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }

    async fn ask(&mut self, command: &str) -> String {
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        timeout(TIMEOUT, self.answers.next_line()).await.expect(command).unwrap().expect(command)
    }

    async fn succeed(&mut self, commands: &[&str]) {
        for command in commands {
            assert_eq!(self.ask(command).await, "ok", "{command}");
        }
    }

    fn signal(&self, signal: Signal) {
        let id = Pid::from_raw(self.process.id().unwrap().try_into().unwrap());
        kill_process(id.unwrap(), signal).unwrap();
    }
}

trait Watched: Database {
    /// Returns all rows of the migrated store.
    async fn rows(&self) -> Vec<String>;

    /// Suspends an instance at a moment when it holds no lock, so that a migration cannot notice it.
    async fn suspend(&self, old: &Old);
}

impl Watched for Sqlite {
    async fn rows(&self) -> Vec<String> {
        let (connection, mut rows) = (self.connect(), Vec::new());
        for table in TABLES {
            let sql = format!("select * from postrider_store_{table}");
            let mut select = connection.prepare(&sql).unwrap();
            let columns = select.column_count();
            let found = select.query_map([], |row| {
                let values: Vec<Value> = (0..columns).map(|it| row.get_unwrap(it)).collect();
                Ok(format!("{values:?}"))
            });
            rows.extend(found.unwrap().map(Result::unwrap));
        }
        rows
    }

    async fn suspend(&self, old: &Old) {
        let process = Path::new("/proc").join(old.process.id().unwrap().to_string());
        let texts = |folder: &str, path_of: fn(PathBuf) -> PathBuf| {
            let entries = fs::read_dir(process.join(folder)).unwrap();
            entries.filter_map(move |it| fs::read_to_string(path_of(it.unwrap().path())).ok())
        };
        // Also a writer that only waits for its turn takes a lock for a moment.
        // The lock of the kind FLOCK is on another file, and lasts as long as the process.
        let blocks_writers = |lock: &str| lock.contains(" WRITE ") && !lock.contains("FLOCK");
        let has_write_lock = async || {
            old.signal(Signal::STOP);
            // The signal reaches its threads a little later.
            let is_running = || texts("task", |it| it.join("stat")).any(|it| !it.contains(") T "));
            eventually(is_running, |it| !it).await;
            let has_lock = texts("fdinfo", |it| it).any(|it| it.lines().any(blocks_writers));
            if has_lock {
                old.signal(Signal::CONT);
            }
            has_lock
        };
        eventually_async(has_write_lock, |it| !it).await;
    }
}

impl Watched for Postgres {
    async fn rows(&self) -> Vec<String> {
        let (client, connection) = tokio_postgres::connect(&self.url(), NoTls).await.unwrap();
        tokio::spawn(connection);
        let tables = TABLES.map(|table| format!("select it::text from postrider.{table} it"));
        let rows = client.query(&(tables.join(" union all ") + " order by 1"), &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    async fn suspend(&self, old: &Old) {
        // Each of its transactions is one statement.
        old.signal(Signal::STOP);
    }
}

/// Starts the service of the release, with an entity and a saga that waits.
async fn deployed<D: Database>() -> (D, Old) {
    let database = D::create().await;
    let mut old = Old::start(&database.url());
    old.succeed(&["serve", "book", "start"]).await;
    (database, old)
}

async fn assert_continues_the_work(post: &Postrider) {
    let order = post.saga::<Order>("7");
    order.signal(&Paid(9)).await.unwrap();
    assert_eq!(timeout(TIMEOUT, order.result()).await.unwrap().unwrap(), 9);
    assert_eq!(post.entities::<Account>().unwrap().load("ann").await.unwrap().0, 5);
}

async fn a_rolling_deploy_halts_until_the_release_has_stopped<D: Database>() {
    let (database, mut old) = deployed::<D>().await;
    let missing = database.missing_migrations().await;

    let error = Postrider::open(&database.url()).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Locked, "{error}");
    assert!(error.message().contains("Stop all instances"), "{error}");
    assert_eq!(database.missing_migrations().await, missing);
    old.succeed(&["submit", "join"]).await;
    eventually_async(async || old.ask("ready").await, |answer| answer == "ok").await;

    old.process.kill().await.unwrap();
    let url = database.url();
    let (post, other) = tokio::join!(Postrider::open(&url), Postrider::open(&url));
    let (post, _other) = (post.unwrap(), other.unwrap());
    let service = serve(&post).await.unwrap();
    assert_continues_the_work(&post).await;
    service.stop().await;

    let restarted = old_program(&url).stdin(Stdio::null()).output().await.unwrap();
    let error = String::from_utf8_lossy(&restarted.stderr);
    assert!(!restarted.status.success() && error.contains("update the program"), "{error}");
    database.delete().await;
}

async fn a_forgotten_instance_changes_nothing<D: Watched>() {
    let (database, mut old) = deployed::<D>().await;
    database.suspend(&old).await;
    drop(postrider::store(&database.url()).await.unwrap());
    let migrated = database.rows().await;
    old.signal(Signal::CONT);

    eventually_async(async || old.ask("ready").await, |answer| answer.contains(CAUSE)).await;
    for command in WRITES {
        let answer = old.ask(command).await;
        assert!(answer.contains(CAUSE), "{command}: {answer}");
    }
    assert_eq!(database.rows().await, migrated);

    // Its worker is the only one, so it receives these.
    let post = Postrider::open(&database.url()).await.unwrap();
    let mut tasks = Vec::new();
    for number in 0..20 {
        tasks.push((post.submit(&Double(number)).await.unwrap(), 2 * number));
    }
    // Long enough for a failed task to be retried.
    tokio::time::sleep(Duration::from_secs(3)).await;
    old.process.kill().await.unwrap();
    let service = serve(&post).await.unwrap();
    for (id, result) in tasks {
        assert_eq!(timeout(TIMEOUT, post.result(&id)).await.unwrap().unwrap(), result);
        // Only the kill may count as an attempt.
        assert!(post.status(&id).await.unwrap().attempt <= 2);
    }
    assert_continues_the_work(&post).await;
    service.stop().await;
    database.delete().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn a_rolling_deploy_halts_on_sqlite() {
    a_rolling_deploy_halts_until_the_release_has_stopped::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn a_rolling_deploy_halts_on_postgres() {
    a_rolling_deploy_halts_until_the_release_has_stopped::<Postgres>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn a_forgotten_instance_changes_nothing_on_sqlite() {
    a_forgotten_instance_changes_nothing::<Sqlite>().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs scripts/old-program")]
async fn a_forgotten_instance_changes_nothing_on_postgres() {
    a_forgotten_instance_changes_nothing::<Postgres>().await;
}

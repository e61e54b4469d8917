//! Behaviour tests that every [`Store`] must pass (feature `patterns`).
//!
//! Implement [`TestDatabase`], and call [`run`] in a test target with `harness = false`:
//!
//! ```
//! use std::{process::ExitCode, sync::Arc};
//!
//! use async_trait::async_trait;
//! use postrider_patterns::store::{InMemoryStore, Store};
//! use postrider_testkit::store::{TestDatabase, run};
//!
//! struct Memory(Arc<InMemoryStore>);
//!
//! #[async_trait]
//! impl TestDatabase for Memory {
//!     async fn open(&self) -> Arc<dyn Store> {
//!         self.0.clone()
//!     }
//! }
//!
//! fn main() -> ExitCode {
//!     run(|| Box::pin(async { Arc::new(Memory(Arc::default())) as Arc<dyn TestDatabase> }))
//! }
//! ```

mod claims;
mod commits;
mod entities;
mod events;
#[cfg(test)]
mod flawed;
mod outbox;
mod projections;
mod queries;
mod searches;
mod support;
mod tasks;
mod tenants;

use std::{any, process::ExitCode, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use libtest_mimic::Failed;
use postrider_patterns::store::Store;
use tokio::{runtime::Builder, time::timeout};

use crate::trial;

/// The maximum duration of a test, for example on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The database of one test.
#[async_trait]
pub trait TestDatabase: Send + Sync + 'static {
    /// Opens the database, as another process would. Tests open it several times, and use the stores concurrently.
    async fn open(&self) -> Arc<dyn Store>;

    /// Lets some commits fail, as lost connections or deadlocks do. The test repeats them. Default: does nothing.
    async fn disturb(&self) {}

    /// Deletes the database after a successful test. Default: does nothing.
    async fn delete(&self) {}
}

type Database = Arc<dyn TestDatabase>;

/// Creates an empty database.
pub type CreateDatabase = fn() -> BoxFuture<'static, Arc<dyn TestDatabase>>;

/// Runs the tests with the arguments of the command line.
#[must_use]
pub fn run(create: CreateDatabase) -> ExitCode {
    let trial = |test: Test| trial::test(test.name.clone(), &[], move |_| test.run_on(create));
    libtest_mimic::run(&trial::arguments(), tests().map(trial).collect()).exit_code()
}

/// As [`run`], on several kinds of database. The name of each test starts with that of its kind.
#[must_use]
pub fn run_each(kinds: &[(&str, CreateDatabase)]) -> ExitCode {
    let trials = kinds.iter().flat_map(|&(kind, create)| {
        tests().map(move |test| {
            trial::test(format!("{kind}::{}", test.name), &[], move |_| test.run_on(create))
        })
    });
    libtest_mimic::run(&trial::arguments(), trials.collect()).exit_code()
}

fn tests() -> impl Iterator<Item = Test> {
    let modules = [
        commits::tests(),
        events::tests(),
        entities::tests(),
        projections::tests(),
        queries::tests(),
        searches::tests(),
        claims::tests(),
        outbox::tests(),
        tasks::tests(),
        tenants::tests(),
    ];
    modules.into_iter().flatten()
}

struct Test {
    name: String,
    timeout: Duration,
    run: Box<dyn Fn(Database) -> BoxFuture<'static, ()> + Send>,
}

impl Test {
    /// Creates a test from a function that panics on failure, and names it after the path of the function.
    fn new<F, Fut>(run: F) -> Self
    where
        F: Fn(Database) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let path = any::type_name::<F>();
        let name = path.split_once("store::").map_or(path, |(_, name)| name).to_owned();
        Self { name, timeout: TIMEOUT, run: Box::new(move |database| Box::pin(run(database))) }
    }

    fn run_on(&self, create: CreateDatabase) -> Result<(), Failed> {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        runtime.block_on(async {
            let database = create().await;
            let test = timeout(self.timeout, (self.run)(Arc::clone(&database)));
            test.await.map_err(|_| format!("the test took more than {:?}", self.timeout))?;
            database.delete().await;
            Ok(())
        })
    }
}

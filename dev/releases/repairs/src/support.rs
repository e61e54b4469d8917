//! Clients, crashes and waits.

use std::sync::Arc;

use postrider::{Defaults, Store, Transport, core::Env, inmemory::InMemory, prelude::*};
use postrider_compat_jobs::support::{DAY, TIMEOUT};
use tokio::{runtime, task::spawn_blocking, time::timeout};

/// The result of a handler.
pub type Handled<T = ()> = Result<T, HandlerError>;

/// A retention that outlasts the clock of every test.
pub const CENTURY: Duration = DAY.saturating_mul(36_500);

/// Returns a client with a new broker.
///
/// # Panics
///
/// If the broker cannot be created.
pub fn connect(store: &Arc<dyn Store>, env: Env) -> Postrider {
    let broker: Arc<dyn Transport> = Arc::new(InMemory::connect_with("memory://", env).unwrap());
    Postrider::new(&Defaults::new().tenant("billing").on(&broker)).with_store(store)
}

/// Ends the runtime of `program` when that returns, so that nothing of it can clean up.
///
/// # Panics
///
/// If the store cannot be opened, or `program` panics.
pub async fn crash_after(url: &str, program: impl AsyncFnOnce(Postrider) + Send + 'static) {
    let url = url.to_owned();
    let run = move || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            program(connect(&postrider::store(&url).await.unwrap(), Env::system())).await;
        });
    };
    spawn_blocking(run).await.unwrap();
}

/// Awaits a future.
///
/// # Panics
///
/// After [`TIMEOUT`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect(what)
}

/// An error with a retry delay that outlasts the test.
pub fn bug() -> HandlerError {
    HandlerError::unsupported("the deploy is bad").with_code("NOT_CONFIGURED").with_retry_after(DAY)
}

//! Runs the behaviour suite on the server in `POSTRIDER_POSTGRES_URL`.

use std::{process::ExitCode, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use postrider_testkit::{behaviour, postgres};
use postrider_transport_postgres::{Options, Postgres};

fn connect(
    url: String,
    heartbeat: Option<Duration>,
) -> BoxFuture<'static, Result<Arc<dyn Transport>>> {
    let mut options = Options::default().with_max_reconnect_pause(Duration::from_millis(500));
    options.heartbeat = heartbeat.unwrap_or(options.heartbeat);
    Box::pin(async move { Ok(Arc::new(Postgres::connect_with(&url, options).await?) as _) })
}

fn main() -> ExitCode {
    behaviour::main_with_list(&[postgres::harness(connect)], include_str!("not_applicable.txt"))
}

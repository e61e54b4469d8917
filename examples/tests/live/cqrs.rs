//! Sends commands and queries to the example `cqrs` from Python, over RabbitMQ.

use crate::common::{Protocol, VirtualHost, run_python, serve};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_a_python_client() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let url = host.program_url();
    let mut service = serve(env!("CARGO_BIN_EXE_cqrs"), &["--serve", "--broker", &url]).await;
    run_python("cqrs.py", url, 4).await;
    service.kill().await.expect("the service ends");
    host.remove().await;
}

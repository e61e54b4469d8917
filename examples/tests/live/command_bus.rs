//! Sends commands to a Python service that answers only on `results.*`.

use futures_util::future::join_all;
use postrider::{Request, RpcClient, cqrs::CommandBus};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::common::{Protocol, VirtualHost, system, variable, wait_until_ready};

#[derive(Serialize, Deserialize)]
struct CreateUser {
    name: String,
}

impl Request for CreateUser {
    const METHOD: &'static str = "create_user";
    type Reply = String;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receives_results_from_a_python_service() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg(system("command_bus.py")).env("AMQP_URL", host.program_url());
    let mut service = wait_until_ready(&mut python).await;

    let call = async |protocol| {
        let transport = postrider::connect(&host.url_for(protocol, host.name())).await.unwrap();
        let client = RpcClient::builder(&transport).published_results().connect().await.unwrap();
        let commands = CommandBus::with_client(client).await.unwrap();
        let send = async |name: String| commands.send("user-7", &CreateUser { name }).await;
        let names: Vec<_> = (0..20).map(|number| format!("{protocol:?} {number}")).collect();
        for (name, result) in names.iter().zip(join_all(names.iter().cloned().map(&send)).await) {
            assert_eq!(result.unwrap(), format!("user-7 is {name}"));
        }
        let error = send(String::new()).await.unwrap_err();
        assert!(error.to_string().contains("has no name"), "{error}");
    };
    tokio::join!(call(Protocol::Amqp091), call(Protocol::Amqp10));
    service.kill().await.expect("the service ends");
    host.remove().await;
}

//! Runs the service of `nats_subjects.md` beside its program in Python.

use postrider_testkit::nats::Server;
use tokio::{process::Command, time::timeout};

use crate::{
    examples::nats_subjects::billing,
    servers::{TIMEOUT, variable},
};

async fn python(program: &str, server: &Server) -> String {
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg("-c").arg(program.replace("nats://localhost", &server.url())).kill_on_drop(true);
    let output = timeout(TIMEOUT, python.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

const CREATE_STREAM: &str = "
import asyncio, nats
async def main():
    client = await nats.connect('nats://localhost')
    await client.jetstream().add_stream(name='ORDERS', subjects=['orders.>'])
asyncio.run(main())";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_program_with_its_own_subjects_takes_part() {
    let server = Server::start("").await;
    python(CREATE_STREAM, &server).await;
    let _running = billing(&server.url()).await.unwrap().start().await.unwrap();
    let mut blocks = include_str!("../nats_subjects.md").split("```");
    let printed = python(blocks.find_map(|it| it.strip_prefix("python")).unwrap(), &server).await;
    assert_eq!(printed, blocks.find_map(|it| it.strip_prefix("text\n")).unwrap());
}

//! Compares the examples on each server with the in-memory broker, including lost connections.

use std::{
    env, fs,
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Child, ChildStdout, Command, Output, Stdio},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use postrider::{EventBus, Running, Subscription, Transport, pubsub::RawEvent};
use tempfile::NamedTempFile;
use tokio::{
    sync::watch,
    task::{JoinHandle, spawn_blocking},
    time::{sleep, timeout},
};

use crate::common::{Protocol, TIMEOUT, VirtualHost};

const LOSSES: u64 = 5;

const ORDERS: usize = 1_000;

struct Shop {
    _orders: NamedTempFile,
    process: u32,
    ended: JoinHandle<Output>,
    shipped: watch::Receiver<u64>,
    listening: Running,
    transport: Arc<dyn Transport>,
}

impl Shop {
    async fn start(host: &VirtualHost, orders: usize, arguments: &[&str]) -> Self {
        let orders = first_orders(orders);
        let transport = postrider::connect(&host.url("guest")).await.expect("a connection");
        let bus = EventBus::new(&transport).await.expect("the bus");
        let (count, shipped) = watch::channel(0);
        let subscription =
            Subscription::ephemeral("test").on_pattern("order.shipped", move |_: RawEvent, _| {
                count.send_modify(|shipped| *shipped += 1);
                async { Ok(()) }
            });
        let listening = bus.subscribe(subscription).await.expect("a subscription");
        let shop = Command::new(env!("CARGO_BIN_EXE_shop"))
            .args(["--broker", &host.program_url()])
            .arg("--orders")
            .arg(orders.path())
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the shop starts");
        let process = shop.id();
        let ended = spawn_blocking(|| shop.wait_with_output().expect("the shop ends"));
        Self { _orders: orders, process, ended, shipped, listening, transport }
    }

    async fn ships(&mut self, orders: u64) {
        let shipped = timeout(TIMEOUT, self.shipped.wait_for(|shipped| *shipped >= orders)).await;
        shipped.expect("the shop goes on").expect("the subscription goes on");
    }

    /// Waits for as long as orders are shipped, which on a busy machine exceeds the timeout.
    async fn ends(mut self) -> Output {
        let output = loop {
            let shipped = *self.shipped.borrow();
            if let Ok(output) = timeout(TIMEOUT, &mut self.ended).await {
                break output.expect("its output");
            }
            assert!(*self.shipped.borrow() > shipped, "the shop hangs after {shipped} orders");
        };
        self.listening.stop(TIMEOUT).await;
        self.transport.close(TIMEOUT).await.expect("closing");
        output
    }
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).expect("text")
}

pub(crate) fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).to_owned()
}

fn interrupt(process: u32) {
    let command = format!("kill -INT {process}");
    let interrupted = Command::new("sh").args(["-c", &command]).status();
    assert!(interrupted.expect("a shell").success());
}

/// Returns a file with the first orders of the sample.
fn first_orders(count: usize) -> NamedTempFile {
    let sample = include_str!("../../data/CDNOW_sample.txt");
    let file = NamedTempFile::new().expect("a file");
    let orders: String = sample.split_inclusive('\n').take(count).collect();
    fs::write(&file, orders).expect("a file");
    file
}

/// Returns the output without timing.
fn stable_output(table: &str) -> Vec<&str> {
    table.lines().filter(|line| !line.contains("orders per second")).collect()
}

/// Returns the result of the shop in memory.
fn expected_output(orders: &Path) -> String {
    let orders = orders.to_str().expect("a path of text");
    run(env!("CARGO_BIN_EXE_shop"), &["--store", "memory:", "--orders", orders])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_result_is_the_same_after_lost_connections() {
    close_connections_of_the_shop(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_result_is_the_same_after_lost_connections_over_amqp10() {
    close_connections_of_the_shop(Protocol::Amqp10).await;
}

async fn close_connections_of_the_shop(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    let mut shop = Shop::start(&host, ORDERS, &["--store", "memory:"]).await;
    let mut events = shop.transport.events();
    let mut closed = 0;
    for loss in 1..=LOSSES {
        shop.ships(loss * ORDERS as u64 / (2 * LOSSES)).await;
        closed += tokio::select! {
            closed = host.close_connections() => closed,
            output = &mut shop.ended => panic!("the shop ended before loss {loss}: {output:?}"),
        };
    }
    assert!(!shop.ended.is_finished(), "the shop ended early");
    assert!(closed >= LOSSES as usize, "{closed} connections were closed");
    assert!(events.next().now_or_never().is_none(), "the connection of the test was closed");

    let output = shop.ends().await;
    assert!(output.status.success(), "{output:?}");
    let expected = expected_output(first_orders(ORDERS).path());
    assert_eq!(stable_output(text(&output.stdout)), stable_output(&expected));
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_result_is_the_same_after_a_service_was_killed() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    kill_a_service_of_the_shop(VirtualHost::new(Protocol::Amqp091).await, &store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_result_is_the_same_after_a_service_was_killed_with_postgres_alone() {
    let host = VirtualHost::new(Protocol::Postgres).await;
    let store = host.program_url();
    kill_a_service_of_the_shop(host, &store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_result_is_the_same_after_a_service_was_killed_on_nats() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    kill_a_service_of_the_shop(VirtualHost::new(Protocol::Nats).await, &store).await;
}

async fn kill_a_service_of_the_shop(host: VirtualHost, store: &str) {
    const ORDERS: usize = 300;
    let mut shop = Shop::start(&host, ORDERS, &["--processes", "--store", store]).await;
    shop.ships(100).await;
    let killed = Command::new("sh")
        .args(["-c", &format!("kill -KILL {}", child_process(shop.process, "inventory"))])
        .status();
    assert!(killed.expect("a shell").success());
    let output = shop.ends().await;
    assert!(output.status.success(), "{output:?}");
    let expected = expected_output(first_orders(ORDERS).path());
    assert_eq!(stable_output(text(&output.stdout)), stable_output(&expected));
    host.remove().await;
}

/// Returns the ID of the child process with this argument.
fn child_process(parent: u32, argument: &str) -> String {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).expect("its threads").flatten();
    let children =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    let children: Vec<_> = children.collect();
    let is_wanted = |process: &&str| {
        let arguments = fs::read_to_string(format!("/proc/{process}/cmdline"));
        arguments.is_ok_and(|arguments| arguments.split('\0').any(|one| one == argument))
    };
    let mut processes = children.iter().flat_map(|processes| processes.split_whitespace());
    processes.find(is_wanted).expect("a process with this argument").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_shop_reports_its_progress() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let mut shop = Shop::start(&host, ORDERS, &[]).await;
    shop.ships(100).await;
    interrupt(shop.process);
    let output = shop.ends().await;
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert_eq!(text(&output.stdout), "", "an interrupted run has no result");
    let error = text(&output.stderr);
    assert!(error.starts_with("shop: interrupted; processed "), "{error}");
    assert!(error.contains(" of 1000 orders"), "{error}");
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_print_the_same_as_in_memory() {
    run_every_program(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_print_the_same_as_in_memory_over_amqp10() {
    run_every_program(Protocol::Amqp10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_print_the_same_as_in_memory_on_postgres() {
    run_every_program(Protocol::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_print_the_same_as_in_memory_on_nats() {
    run_every_program(Protocol::Nats).await;
}

async fn run_every_program(protocol: Protocol) {
    let host = VirtualHost::new(protocol).await;
    let url = host.program_url();
    let programs = [
        env!("CARGO_BIN_EXE_rpc"),
        env!("CARGO_BIN_EXE_async_calls"),
        env!("CARGO_BIN_EXE_batch_calls"),
        env!("CARGO_BIN_EXE_events"),
        env!("CARGO_BIN_EXE_work_queue"),
        env!("CARGO_BIN_EXE_dead_letters"),
        env!("CARGO_BIN_EXE_routing"),
        env!("CARGO_BIN_EXE_cqrs"),
        env!("CARGO_BIN_EXE_discovery"),
        env!("CARGO_BIN_EXE_file_transfer"),
    ];
    for program in programs {
        assert_eq!(
            lines(&run(program, &["--broker", &url])),
            lines(&run(program, &[])),
            "{program}"
        );
    }
    let orders = first_orders(300);
    let path = orders.path().to_str().expect("a path of text");
    let with_broker = run(env!("CARGO_BIN_EXE_shop"), &["--orders", path, "--broker", &url]);
    assert_eq!(stable_output(&with_broker), stable_output(&expected_output(orders.path())));
    host.remove().await;
}

struct TransferProcess {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl TransferProcess {
    fn start(host: &VirtualHost, arguments: &[&str]) -> Self {
        let mut process = Command::new(env!("CARGO_BIN_EXE_file_transfer"))
            .args(["--broker", &host.program_url()])
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let output = BufReader::new(process.stdout.take().expect("its output"));
        Self { process, output }
    }

    async fn receiver(host: &VirtualHost, directory: &str) -> Self {
        let mut process = Self::start(host, &["receive", directory]);
        let begun = spawn_blocking(move || {
            let mut line = String::new();
            process.output.read_line(&mut line).expect("text");
            assert!(line.starts_with("receiving for 'files' into "), "{line}");
            process
        });
        timeout(TIMEOUT, begun).await.expect("it begins").expect("it says so")
    }

    /// Returns the remaining output.
    async fn ends(self) -> String {
        self.exits_with(0).await
    }

    async fn exits_with(mut self, code: i32) -> String {
        let ended = spawn_blocking(move || {
            let mut output = String::new();
            self.output.read_to_string(&mut output).expect("text");
            assert_eq!(self.process.wait().expect("it ends").code(), Some(code), "{output}");
            output
        });
        timeout(TIMEOUT, ended).await.expect("it ends").expect("an end")
    }

    fn interrupt(&self) {
        interrupt(self.process.id());
    }

    fn kill(mut self) {
        self.process.kill().expect("it runs");
        self.process.wait().expect("it ends");
    }
}

fn lengths(directory: &Path, extension: &str) -> Vec<u64> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let matching =
        entries.filter(|entry| entry.path().extension().is_some_and(|found| found == extension));
    matching.filter_map(|entry| Some(entry.metadata().ok()?.len())).collect()
}

async fn grows_to(directory: &Path, bytes: u64) {
    let growing = async {
        while !lengths(directory, "part").iter().any(|length| *length >= bytes) {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, growing).await.expect("it grows");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_resumes_after_both_processes_are_killed() {
    kill_both_transfer_processes(Protocol::Amqp091).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_resumes_after_both_processes_are_killed_over_amqp10() {
    kill_both_transfer_processes(Protocol::Amqp10).await;
}

async fn kill_both_transfer_processes(protocol: Protocol) {
    const MEBIBYTE: u64 = 1024 * 1024;
    const ID: &str = "00000000-0000-0000-0000-000000000007";
    let host = VirtualHost::new(protocol).await;
    let directory = tempfile::tempdir().expect("a directory");
    let (film, inbox) = (directory.path().join("film.mp4"), directory.path().join("inbox"));
    let body: Vec<u8> = (0..12 * MEBIBYTE as u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&film, &body).expect("a file");
    let (film, inbox_path) = (film.to_str().expect("text"), inbox.to_str().expect("text"));
    let send = ["send", film, "--id", ID];

    let first = TransferProcess::receiver(&host, inbox_path).await;
    let sender = TransferProcess::start(&host, &send);
    grows_to(&inbox, 4 * MEBIBYTE).await;
    sender.kill();
    let sender = TransferProcess::start(&host, &send);
    grows_to(&inbox, 20 * MEBIBYTE).await;
    first.kill();
    assert_eq!(lengths(&inbox, "part-state").len(), 1, "the state of the transfer is saved");
    let second = TransferProcess::receiver(&host, inbox_path).await;

    let sent = sender.ends().await;
    assert!(sent.starts_with("sent film.mp4: 50331648 bytes, BLAKE3 "), "{sent}");
    second.interrupt();
    assert_eq!(second.ends().await, sent.replace("sent", "saved"));
    assert!(fs::read(inbox.join("film.mp4")).expect("the file") == body);
    assert_eq!(fs::read_dir(&inbox).expect("the directory").count(), 1, "other files are left");
    host.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_sender_leaves_no_partial_file() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let directory = tempfile::tempdir().expect("a directory");
    let (film, inbox) = (directory.path().join("film.mp4"), directory.path().join("inbox"));
    fs::write(&film, vec![7; 200 * 1024 * 1024]).expect("a file");
    let (film, inbox_path) = (film.to_str().expect("text"), inbox.to_str().expect("text"));
    let receiver = TransferProcess::receiver(&host, inbox_path).await;
    let sender = TransferProcess::start(&host, &["send", film]);
    grows_to(&inbox, 1).await;
    sender.interrupt();
    assert_eq!(sender.exits_with(130).await, "");
    receiver.interrupt();
    assert_eq!(receiver.ends().await, "");
    assert_eq!(fs::read_dir(&inbox).expect("the directory").count(), 0, "files are left");
    host.remove().await;
}

mod tag_slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn shop_result_is_the_same_after_lost_connections_on_postgres() {
        close_connections_of_the_shop(Protocol::Postgres).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transfer_resumes_after_both_processes_are_killed_on_postgres() {
        kill_both_transfer_processes(Protocol::Postgres).await;
    }
}

/// Returns the sorted lines, without values that differ in each run.
pub(crate) fn lines(output: &str) -> Vec<&str> {
    const NEW: [&str; 2] = ["published event ", ", BLAKE3 "];
    let until = |line: &str| NEW.iter().find_map(|new| Some(line.find(new)? + new.len()));
    let mut lines: Vec<_> =
        output.lines().map(|line| &line[..until(line).unwrap_or(line.len())]).collect();
    lines.sort_unstable();
    lines
}

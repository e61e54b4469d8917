//! The example `booking` over HTTP, on both databases.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, Lines},
    process::{Child, ChildStdout, Command},
    task::block_in_place,
    time::timeout,
};

use crate::common::with_database;

pub(crate) struct Booking {
    pub(crate) url: String,
    process: Child,
    output: Lines<tokio::io::BufReader<ChildStdout>>,
    agent: ureq::Agent,
    _folder: TempDir,
}

impl Booking {
    pub(crate) async fn start(database: Option<&str>) -> Self {
        let _folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_booking"));
        command.current_dir(&_folder).env("ADDRESS", "127.0.0.1:0").env_remove("POSTRIDER_URL");
        command.envs(database.map(|url| ("POSTRIDER_URL", url)));
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut output = tokio::io::BufReader::new(process.stdout.take().unwrap()).lines();
        let url = output.next_line().await.unwrap().expect("a link").replace("open ", "");
        let agent =
            ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().into();
        Self { url, process, output, agent, _folder }
    }

    fn send(&self, method: &str, path: &str, body: &str) -> String {
        let request =
            ureq::http::Request::builder().method(method).uri(format!("{}{path}", self.url));
        let request = request.header("content-type", "application/json").body(body).unwrap();
        block_in_place(|| self.agent.run(request).unwrap().body_mut().read_to_string().unwrap())
    }

    async fn prints(&mut self, line: &str) {
        assert_eq!(self.output.next_line().await.unwrap().as_deref(), Some(line));
    }
}

async fn sells_a_seat(database: Option<&str>) {
    let mut shop = Booking::start(database).await;
    let sign_up = |id: u32| shop.send("PUT", &format!("/customers/{id}"), " Ann@example.org");
    let answers = std::thread::scope(|scope| {
        [1, 2, 3, 4].map(|id| scope.spawn(move || sign_up(id))).map(|it| it.join().unwrap())
    });
    assert_eq!(answers.iter().filter(|answer| answer.contains("TAKEN")).count(), 3, "{answers:?}");
    shop.prints("sending a welcome mail").await;

    let shows: Value = serde_json::from_str(&shop.send("GET", "/cities/Oslo/shows", "")).unwrap();
    let show = shows["rows"][0][0].as_str().unwrap();
    assert!(show.starts_with("Hamlet"), "{shows}");
    let stream =
        block_in_place(|| shop.agent.get(format!("{}/shows/{show}/seats", shop.url)).call());
    let lines = BufReader::new(stream.unwrap().into_body().into_reader()).lines();
    let mut events = lines.map(Result::unwrap).filter(|line| line.starts_with("data"));
    assert!(block_in_place(|| events.next()).unwrap().contains("[1,2,3,4"));

    let order = json!({ "show": show, "seat": 3 }).to_string();
    assert_eq!(shop.send("PUT", "/orders/1", &order), "70");
    assert!(block_in_place(|| events.next()).unwrap().contains("[1,2,4"));
    assert!(shop.send("PUT", "/orders/2", &order).contains("SOLD"));
    for payment in ["a", "a", "b"] {
        assert_eq!(
            shop.send("POST", "/orders/1/payments", &json!({ "payment": payment }).to_string()),
            ""
        );
    }
    assert_eq!(shop.send("GET", "/orders/1", ""), "");
    shop.prints(r#"refunding the payment "b""#).await;

    let id = rustix::process::Pid::from_raw(shop.process.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
    // An open stream would be cut after 15 seconds, and its reader would get an error.
    assert_eq!(block_in_place(|| events.next()), None);
    assert!(
        timeout(Duration::from_secs(60), shop.process.wait()).await.unwrap().unwrap().success()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sells_a_seat_on_sqlite() {
    sells_a_seat(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sells_a_seat_on_postgres() {
    with_database(async |url| sells_a_seat(Some(&url)).await).await;
}

//! Opens each page of the console with PostgreSQL alone, and the overview during outages of other brokers.

use std::process::Command;

use tokio::task::block_in_place;

use crate::drills::{
    billing::{Billing, Broker, PASSWORD},
    process::Process,
    wait::{until, with_all},
};

struct Console {
    _process: Process,
    url: String,
    token: String,
    agent: ureq::Agent,
}

impl Console {
    fn start(mut tool: Command) -> Self {
        tool.args(["console", "--bind", "127.0.0.1:0"]);
        let (_process, link) = block_in_place(|| Process::start(tool, "http://"));
        let (url, token) = link.split_once("/?token=").expect("a link with a token");
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let agent = config.max_redirects(0).build().into();
        Self { _process, url: url.to_owned(), token: token.to_owned(), agent }
    }

    fn get(&self, path: &str) -> (u16, String) {
        block_in_place(|| {
            let request = self.agent.get(format!("{}{path}", self.url));
            let request = request.header("Authorization", format!("Bearer {}", self.token));
            let response = request.call().expect("a page");
            let status = response.status().as_u16();
            let page = response.into_body().read_to_string().expect("text");
            assert!(!page.contains(PASSWORD), "{page}");
            (status, page)
        })
    }

    async fn shows(&self, path: &str, texts: &[&str]) {
        until(async || match self.get(path) {
            (200, page) => with_all(page, texts),
            (status, page) => Err(format!("{path} has the status {status}: {page}")),
        })
        .await;
    }

    /// Waits until the overview has problems with exactly these of the titles `Broker`, `Store` and `Saga`.
    async fn shows_problems(&self, expected: &[&str]) {
        until(async || {
            let (_, page) = self.get("/");
            let titles = ["Broker", "Store", "Saga"].into_iter();
            let shown = titles.filter(|title| page.contains(&format!("<strong>{title}</strong>")));
            if shown.eq(expected.iter().copied()) {
                Ok(())
            } else {
                Err(format!("not {expected:?}: {page}"))
            }
        })
        .await;
    }

    fn change(&self, path: &str) {
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request.header("Authorization", format!("Bearer {}", self.token));
        let response =
            block_in_place(|| request.send_form([("confirmed", "yes")])).expect("a response");
        assert_eq!(response.status(), 303, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn shows_each_page_with_postgres_alone() {
    let billing = Billing::start(Broker::Postgres).await;
    billing.submit(1, -250).await;
    billing.start_saga().await;
    billing.book_bad_event().await;
    let console = Console::start(billing.tool());
    for (path, texts) in [
        ("/", &["postgres://", "1 dead letter", "the address is missing", "below zero"][..]),
        ("/map", &["billing", "invoice"]),
        ("/services?name=billing", &["worker invoice"]),
        ("/dead-letters", &["invoice"]),
        ("/dead-letters?queue=invoice", &["NEGATIVE", "-250 cents"]),
        ("/sagas", &["take_order"]),
        ("/events", &["account/bad"]),
        ("/projections", &["revenue", "below zero"]),
        ("/tasks", &[]),
        ("/schedules", &[]),
        ("/outbox", &[]),
    ] {
        console.shows(path, texts).await;
    }

    billing.kill_database();
    billing.has_readiness(false).await;
    let (status, page) = console.get("/sagas");
    assert!(status >= 500 && page.contains("connect"), "{status}: {page}");
    billing.restart_database();
    billing.has_readiness(true).await;
    console.shows("/sagas", &["take_order"]).await;
    // Only a new survey over the broker has this dead letter.
    billing.submit(1, -100).await;
    console.shows("/", &["2 dead letters"]).await;

    console.change("/services/pause?service=billing&part=invoice");
    console.shows("/services?name=billing", &["Resume"]).await;
    console.shows("/changes", &["pause"]).await;
    drop(console);
    billing.remove().await;
}

async fn follows_the_store_while_the_broker_is_down(broker: Broker) {
    let billing = Billing::start(broker).await;
    let (broker, tool) = billing.tool_behind_proxy().await;
    let console = Console::start(tool);
    billing.start_saga().await;
    console.shows_problems(&["Saga"]).await;

    broker.refuse();
    broker.reset();
    console.shows_problems(&["Broker", "Saga"]).await;
    billing.kill_database();
    console.shows_problems(&["Broker", "Store"]).await;
    broker.heal();
    console.shows("/", &["the store is unavailable", "in billing"]).await;

    broker.refuse();
    broker.reset();
    console.shows_problems(&["Broker", "Store"]).await;
    billing.restart_database();
    console.shows_problems(&["Broker", "Saga"]).await;
    broker.heal();
    console.shows_problems(&["Saga"]).await;
    drop(console);
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn follows_the_store_while_rabbitmq_is_down() {
    follows_the_store_while_the_broker_is_down(Broker::RabbitMq).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn follows_the_store_while_nats_is_down() {
    follows_the_store_while_the_broker_is_down(Broker::Nats).await;
}

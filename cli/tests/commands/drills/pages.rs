//! Opens each page of the console with PostgreSQL alone, also during an outage.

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
    fn start(billing: &Billing) -> Self {
        let mut tool = billing.tool();
        tool.args(["console", "--bind", "127.0.0.1:0"]);
        let (_process, link) = block_in_place(|| Process::start(tool, "http://"));
        let (url, token) = link.split_once("/?token=").expect("a link with a token");
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let agent = config.max_redirects(0).build().into();
        Self { _process, url: url.to_owned(), token: token.to_owned(), agent }
    }

    fn get(&self, path: &str) -> (u16, String) {
        block_in_place(|| {
            let response = self.agent.get(format!("{}{path}", self.url)).call().expect("a page");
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
    let console = Console::start(&billing);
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

//! The drills in the console, behind nginx. It is open before each incident begins.

use std::time::Duration;

use postrider::core::Env;

use crate::drills::{
    billing::{BACKLOG, Billing, Broker, SAGA},
    browser::{Browser, READ_TOKEN},
};

async fn start() -> (Billing, Browser) {
    let billing = Billing::start(Broker::RabbitMq).await;
    let browser = Browser::open(&billing);
    browser.shows_no_problem().await;
    (billing, browser)
}

async fn end(billing: Billing, browser: Browser) {
    browser.go_to_overview().await;
    browser.shows_no_problem().await;
    drop(browser);
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn backlog() {
    let (billing, browser) = start().await;
    billing.cause_backlog().await;
    browser
        .shows_problem("worker invoice", &["billing", "wait in queue 'invoice'", "none was taken"])
        .await;
    browser.click_at("//nav//a[contains(., 'Running')]").await;
    browser.shows(&["Attempt", "worker invoice"]).await;
    browser.go_to_overview().await;
    browser.click("Open service").await;
    browser.click_at("//*[@id = 'part-worker invoice']//button[contains(., 'Pause')]").await;
    browser.confirm().await;
    browser.shows(&["Resume"]).await;
    billing.repair_mail();
    browser.shows(&["paused"]).await;
    assert!(billing.invoiced_cents() < BACKLOG / 2);
    browser.click("Resume").await;
    billing.has_invoiced(BACKLOG).await;
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn poison_task() {
    let (billing, browser) = start().await;
    billing.submit(1, -250).await;
    browser.shows_problem("worker invoice", &["1 dead letter", "-250 cents"]).await;
    browser.click("Open dead letters").await;
    browser.click("NEGATIVE").await;
    browser.click_at("//a[contains(@href, '/dead-letters/show')]").await;
    browser.shows(&["\"cents\": -250", "<img src=x"]).await;
    browser.click("Edit and redrive").await;
    browser.edit("-250", "250").await;
    browser.click("Redrive with this body").await;
    browser.confirm().await;
    billing.has_invoiced(250).await;
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn retrying_tasks() {
    let (billing, browser) = start().await;
    let worker = billing.cause_retries(500).await;
    billing.repair_mail();
    browser.click_at("//nav//a[contains(., 'Tasks')]").await;
    browser.click("SMTP_DOWN").await;
    browser.fill("rate", "50").await;
    browser.click("Count and confirm").await;
    browser.shows(&["500 tasks?", "At most 50 a second"]).await;
    browser.fill("reason", "the mail server is back").await;
    let confirmed_at = Env::system().now();
    browser.confirm().await;
    billing.has_invoiced(500).await;
    assert!(Env::system().now() - confirmed_at >= Duration::from_millis(499 * 20));
    browser.shows(&["500 changed", "code=SMTP_DOWN", "Reason: the mail server is back"]).await;
    browser.follow_link_from_a_chat("tasks?status=done").await;
    browser.click_at("//td//a[contains(@href, '/tasks/show')]").await;
    browser.shows(&["no mail server", "Reason: the mail server is back"]).await;
    worker.stop(Duration::from_secs(10)).await;
    assert_eq!(billing.invoiced_cents(), 500);
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn stuck_saga() {
    let (billing, browser) = start().await;
    billing.start_saga().await;
    browser.shows_problem("sagas", &[SAGA, "the address is missing"]).await;
    browser.click("Open saga").await;
    browser.shows(&["billing.ship", "NO_ADDRESS"]).await;
    billing.add_address();
    browser.click("Retry").await;
    billing.has_completed_its_saga().await;
    browser.shows(&["completed"]).await;
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn failing_projection() {
    let (billing, browser) = start().await;
    billing.book_bad_event().await;
    browser.shows_problem("projection revenue", &["revenue", "account/bad", "below zero"]).await;
    browser.click("Open projections").await;
    browser.click("Skip").await;
    browser.confirm().await;
    billing.has_booked(12).await;
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn dead_database() {
    let (billing, browser) = start().await;
    billing.kill_database();
    browser.shows_problem("projection revenue", &["billing", "the store", "connect"]).await;
    billing.has_readiness(false).await;
    browser.click_at("//nav//a[contains(., 'Sagas')]").await;
    browser.shows(&["connect"]).await;
    billing.restart_database();
    billing.has_readiness(true).await;
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_team_shares_links_and_has_readers() {
    let (billing, browser) = start().await;
    billing.submit(1, -250).await;
    billing.submit(1, -777).await;
    browser.shows_problem("worker invoice", &["2 dead letters"]).await;
    browser.follow_link_from_a_chat("dead-letters?queue=invoice&text=:-777").await;
    browser.shows(&["1 of 2 dead letters", "\"cents\":-777"]).await;
    browser.click_at("//input[@name = 'selected']").await;
    browser.click("Discard selected").await;
    browser.confirm().await;
    browser.shows(&["1 dead letter,", "Redrive all"]).await;
    browser.follow_link_from_a_chat("changes").await;
    browser.shows(&["Discarded the dead letter", " via 127.0.0.1"]).await;

    browser
        .follow_link_from_a_chat(&format!("dead-letters?queue=invoice&token={READ_TOKEN}"))
        .await;
    assert!(!browser.shows(&["-250 cents"]).await.contains("Redrive"));
    drop(browser);
    billing.remove().await;
}

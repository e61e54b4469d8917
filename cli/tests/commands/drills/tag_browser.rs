//! The drills in the console, behind nginx. It is open before each incident begins.

use std::time::Duration;

use postrider::{Tasks, core::Env};
use serde_json::json;

use crate::drills::{
    billing::{BACKLOG, Billing, Broker, SAGA},
    browser::{Browser, READ_TOKEN},
    leftovers::Leftovers,
    orders::{delay_review, delay_reviews, start_orders},
};

async fn start() -> (Billing, Browser) {
    let billing = Billing::start(Broker::RabbitMq).await;
    let browser = Browser::open(billing.tool());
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
    browser.shows_page("dead-letter", &["\"cents\": -250", "<img src=x"]).await;
    browser.click("Edit and redrive").await;
    assert!(browser.offers("Discard") && !browser.offers("Redrive"));
    browser.edit("-250", "250 €").await;
    browser.click("Redrive with this body").await;
    browser.refuses_input("not valid JSON").await;
    browser.shows_page("invalid-json", &["Redrive with this body"]).await;
    browser.edit("250 €", "250").await;
    browser.click("Redrive with this body").await;
    browser.shows_page("edit-dead-letter", &["New body", "\"cents\": 250"]).await;
    browser.go_back();
    browser.has_draft("\"cents\": 250").await;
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
    browser.choose("Run all matches now").await;
    browser.fill("rate", "50").await;
    browser.click("Count and confirm").await;
    browser
        .shows_page(
            "run-many-tasks",
            &["Run 500 tasks now?", "SMTP_DOWN", "and 490 more", "At most 50 a second"],
        )
        .await;
    browser.fill("reason", "the mail server is back").await;
    let confirmed_at = Env::system().now();
    browser.confirm().await;
    billing.has_invoiced(500).await;
    assert!(Env::system().now() - confirmed_at >= Duration::from_millis(499 * 20));
    browser.shows(&["500 changed", "code SMTP_DOWN", "Reason: the mail server is back"]).await;
    browser.follow_link_from_a_chat("tasks?status=done").await;
    browser.click_at("//td//a[contains(@href, '/tasks/show')]").await;
    browser.shows(&["no mail server", "Reason: the mail server is back"]).await;
    worker.stop(Duration::from_secs(10)).await;
    assert_eq!(billing.invoiced_cents(), 500);
    end(billing, browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn delayed_tasks() {
    let (billing, browser) = start().await;
    delay_reviews(&billing.client()).await;
    browser.follow_link_from_a_chat("tasks?status=queued").await;
    // No repair is chosen, so the browser does not send the form.
    browser.click("Count and confirm").await;
    browser.shows_page("queued-tasks", &["Next run", "in 3 h", "in 7 days"]).await;
    browser.choose("Run all matches now").await;
    browser.click("Count and confirm").await;
    let texts = ["Run 2 tasks now?", "2 tasks would run earlier", "review-next-week"];
    browser.shows_page("run-tasks-now", &texts).await;
    browser.click("Back").await;
    browser.shows(&["Choose a repair"]).await;
    delay_review(&billing.client(), "review-next-month", 720).await;
    browser.shows(&["review-next-month"]).await;

    browser.fill("due_before", "tomorrow").await;
    browser.click("Filter").await;
    browser.shows_page("wrong-filter", &["“tomorrow” is no time", "Next run before"]).await;
    browser.fill("due_before", "1d").await;
    browser.click("Filter").await;
    browser.shows_no("review-next-week", &["review-today"]).await;
    browser.choose("Cancel all matches").await;
    browser.click("Count and confirm").await;
    browser
        .shows_page("cancel-tasks", &["Cancel 1 task?", "Next run before", "review-today"])
        .await;
    browser.confirm().await;
    browser.shows_page("changes", &["1 changed"]).await;

    browser.follow_link_from_a_chat("tasks/show?id=review-next-week").await;
    browser.click("Edit the payload").await;
    browser.shows_page("task", &["ann@example.org", "<img src=x", "next run in 7 days"]).await;
    browser.edit("\"to\"", "\"To\"").await;
    browser.click("Compare and confirm").await;
    browser
        .shows_page("replace-payload", &["drops 1 field: “to”", "Old payload", "<img src=x"])
        .await;
    browser.follow_link_from_a_chat("tasks/show?id=review-next-week").await;
    browser.click("Edit the payload").await;
    browser.edit("ann@", "bob@").await;
    browser.click("Compare and confirm").await;
    browser.shows(&["drops no field"]).await;
    // Another operator is faster.
    let tasks = Tasks::new(billing.client().store().unwrap());
    let other = json!({ "to": "eve@example.org", "note": "" });
    let _changed = tasks.replace_json(&"review-next-week".to_owned().into(), &other).await.unwrap();
    browser.confirm().await;
    browser.shows_page("late-edit", &["perhaps by another operator"]).await;
    browser.go_back();
    browser.has_draft("bob@").await;
    browser.shows_page("draft", &["eve@example.org"]).await;
    browser.click("Compare and confirm").await;
    browser.confirm().await;
    browser.shows(&["Change the next run", "bob@example.org", "<img src=x"]).await;
    drop(browser);
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn orders_with_children() {
    let (billing, browser) = start().await;
    let shop = start_orders(&billing.client()).await;
    browser.follow_link_from_a_chat("sagas/show?id=order-1").await;
    browser.shows_page("held-child", &["(ship) is held", "the street is missing"]).await;
    browser.click_at("//p[contains(@class, 'note')]//a").await;
    browser.shows_page("held-saga", &["The saga is held until", "task failed", "Rerun task"]).await;
    assert!(!browser.offers("Retry"));
    browser.follow_link_from_a_chat("tasks?status=retrying").await;
    browser.shows_page("retrying-tasks", &["Retrying 2", "the printer is off"]).await;

    browser.follow_link_from_a_chat("sagas?name=sell").await;
    browser.choose("Pause all matches").await;
    browser.click("Count and confirm").await;
    browser.shows_page("pause-sagas", &["Pause 3 sagas?", "also in children", "order-3"]).await;
    browser.confirm().await;
    browser.shows(&["3 changed"]).await;
    browser.follow_link_from_a_chat("sagas?status=paused").await;
    browser.shows_page("paused-sagas", &["Held 0", "Paused 6"]).await;

    browser.follow_link_from_a_chat("sagas/show?id=order-2").await;
    browser.shows_page("paused-saga", &["The saga is paused", "(ship) is paused"]).await;
    browser.click("Cancel and undo").await;
    browser.shows_page("undo-paused-saga", &["Paused children: 1"]).await;
    browser.click("Back").await;
    browser.click("Resume").await;
    browser.shows_no("is paused", &["Timeline"]).await;

    browser.follow_link_from_a_chat("sagas?id=order-2&name=sell").await;
    browser.choose("Cancel and undo").await;
    browser.click("Count and confirm").await;
    browser.shows_page("undo-sagas", &["Undo 1 saga?", "ID begins with", "sell"]).await;
    browser.confirm().await;
    browser.shows(&["1 changed"]).await;
    browser.follow_link_from_a_chat("sagas/show?id=order-2").await;
    browser.shows_page("undone-saga", &["Compensated", "Restart"]).await;
    shop.stop().await;
    drop(browser);
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn stuck_saga() {
    let (billing, browser) = start().await;
    billing.start_saga().await;
    browser.shows_problem("sagas", &[SAGA, "the address is missing"]).await;
    browser.click("Open saga").await;
    browser.shows_page("stuck-saga", &["billing.ship", "NO_ADDRESS"]).await;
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
    let billing = Billing::start(Broker::RabbitMq).await;
    let (broker, tool) = billing.tool_behind_proxy().await;
    let browser = Browser::open(tool);
    browser.shows_no_problem().await;
    billing.kill_database();
    browser.shows_problem("projection revenue", &["billing", "the store", "connect"]).await;
    billing.has_readiness(false).await;
    browser.click_at("//nav//a[contains(., 'Sagas')]").await;
    browser.shows(&["connect"]).await;
    broker.refuse();
    broker.reset();
    browser.go_to_overview().await;
    browser.shows_page("two-outages", &["as last seen at", "the store is unavailable"]).await;
    browser.follow_link_from_a_chat("map").await;
    browser.shows_page("map-in-an-outage", &["billing"]).await;
    browser.go_to_overview().await;
    billing.restart_database();
    browser.shows_no("the store", &["as last seen at"]).await;
    broker.heal();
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
    browser.click("Discard all").await;
    browser.shows_page("discard-group", &["with NEGATIVE?", "# cents", "invoice"]).await;
    browser.follow_link_from_a_chat("changes").await;
    browser.shows(&["Discarded the dead letter", " via 127.0.0.1"]).await;

    browser
        .follow_link_from_a_chat(&format!("dead-letters?queue=invoice&token={READ_TOKEN}"))
        .await;
    assert!(!browser.shows(&["-250 cents"]).await.contains("Redrive"));
    browser.click_at("//button[. = 'Sign out']").await;
    browser.shows(&["Sign in"]).await;
    browser.follow_link_from_a_chat("dead-letters?queue=invoice").await;
    browser.shows_page("sign-in", &["enter its token"]).await;
    drop(browser);
    billing.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn leftovers_of_a_night() {
    let (billing, browser) = start().await;
    billing.damage_outbox().await;
    let leftovers = Leftovers::start(&billing.client()).await;
    browser.follow_link_from_a_chat("tasks/parked").await;
    browser.shows(&["export"]).await;
    leftovers.has_parked(2).await;
    browser.click("Drop all").await;
    browser.shows_page("drop-parked", &["Drop 2 parked tasks"]).await;
    leftovers.submit_export().await;
    leftovers.has_parked(3).await;
    browser.confirm().await;
    browser.shows(&["Drop all"]).await;
    leftovers.has_parked(1).await;

    browser.follow_link_from_a_chat("outbox").await;
    browser.click("Discard all").await;
    browser.shows_page("discard-unpublished", &["Discard 1 unpublished message?"]).await;

    browser.follow_link_from_a_chat("schedules").await;
    browser.click("Pause").await;
    browser.confirm().await;
    browser.shows(&["Resume"]).await;
    browser.go_to_overview().await;
    browser
        .shows_page("overview", &["schedule 'nightly' is paused", "Outbox in billing, night"])
        .await;
    browser.click_at("//*[@id = 'part-night/scheduler']//button").await;
    browser.shows_page("pause-scheduler", &["Their ticks do not wait"]).await;

    browser.follow_link_from_a_chat("events?stream=guest/7").await;
    browser.shows_page("entity", &["Its rows: visits.v1"]).await;
    browser.click("visits.v1").await;
    browser.shows_page("rows", &["Key", "7"]).await;
    browser.follow_link_from_a_chat("projections").await;
    browser.click_at("//*[@id = 'projection-visits.v1']//summary").await;
    browser.click_at("//*[@id = 'projection-visits.v1']//button[. = 'Rebuild']").await;
    browser.shows_page("rebuild", &["now with 1 row"]).await;

    browser.follow_link_from_a_chat("sagas/show?id=booking-1").await;
    browser.click("Skip undo").await;
    browser.confirm().await;
    browser.shows_page("skipped-undo", &["skipped", "sagas skip: id booking-1, step 0"]).await;
    leftovers.stop().await;
    drop(browser);
    billing.remove().await;
}

//! The console behind a proxy.

use postrider_console::Console;

use crate::support::{Site, TOKEN};

/// Without a broker, it fails with 501 after it has passed the guards.
pub(crate) const CHANGE: &str = "POST /ops/jobs/services/resume?service=a&part=b";

#[tokio::test]
async fn links_redirects_and_the_cookie_stay_below_the_base_path() {
    let site = Site::start(Console::new().base_path("ops/jobs/")).await;
    let reply = site.send(&format!("GET /ops/jobs?token={TOKEN}"), &[], "").await;
    assert_eq!(reply.header("location"), Some("/ops/jobs/"));
    assert!(reply.header("set-cookie").unwrap().contains("Path=/ops/jobs;"));
    let failed = site
        .send(CHANGE, &[&site.cookie(), &site.origin(), "Referer: http://a/ops/jobs/map"], "")
        .await;
    assert!(failed.body.contains(r#"href="/ops/jobs/map" data-back"#), "{failed:?}");
    for path in ["/ops/jobs/changes", "/changes"] {
        let page = site.get(path).await;
        assert_eq!(page.status, 200);
        assert!(
            page.body.split("=\"/").skip(1).all(|link| link.starts_with("ops/jobs/")),
            "{page:?}"
        );
    }
    assert_eq!(site.get("/ops/jobschanges").await.status, 404);
}

#[tokio::test]
async fn a_load_balancer_needs_no_token_and_a_refusal_shows_both_values() {
    let site = Site::start(Console::new().base_path("/ops/jobs").allow_host("a.example")).await;
    for request in ["GET /health", "HEAD /ops/jobs/health"] {
        assert_eq!(site.send(request, &["Host: balancer"], "").await.status, 200);
    }
    site.send("GET /", &["Host: b.example"], "").await.assert_has("'b.example', only 'a.example'");
    let refused =
        site.send(CHANGE, &["Host: a.example", "Origin: https://a.example:8443"], "").await;
    refused.assert_has("Origin is 'https://a.example:8443', and its Host is 'a.example'");
}

#[tokio::test]
async fn a_change_is_logged_with_the_user_and_the_address_of_the_proxy() {
    let site = Site::start(Console::new().base_path("/ops/jobs").user_header("Remote-User")).await;
    site.send(
        CHANGE,
        &[&site.cookie(), &site.origin(), "Remote-User: <b>Jörg", "X-Forwarded-For: 192.0.2.7"],
        "",
    )
    .await;
    site.get("/changes")
        .await
        .assert_has("services resume: service a, part b <b>Jörg (192.0.2.7 via 127.0.0.1)");
}

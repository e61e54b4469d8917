//! Host, origin, token and limits.

use postrider_console::Console;
use postrider_core::ErrorKind;

use crate::support::{Site, TOKEN};

/// Without a broker, it fails with this status after it has passed the guards.
const CHANGE: &str = "POST /services/resume?service=a&part=b";
const PASSED: u16 = 501;

#[tokio::test]
async fn the_link_sets_a_cookie_that_is_not_the_token() {
    let site = Site::start(Console::new()).await;
    assert_eq!(site.console.link(), format!("http://{}/?token={TOKEN}", site.console.address()));
    let reply = site.send(&format!("GET /sagas?id=a%26b&token={TOKEN}"), &[], "").await;
    assert_eq!((reply.status, reply.header("location")), (303, Some("/sagas?id=a%26b")));
    let cookie = reply.header("set-cookie").unwrap();
    assert!(cookie.ends_with("; Path=/; HttpOnly; SameSite=Lax") && !cookie.contains(TOKEN));
    let key = reply.cookie().split_once('=').unwrap().1.to_owned();
    for (header, status) in [
        (reply.cookie(), 200),
        (reply.cookie().replace(&key, TOKEN), 401),
        (format!("Authorization: Bearer {key}"), 401),
    ] {
        assert_eq!(site.send("GET /changes", &[&header], "").await.status, status, "{header}");
    }
    assert!(!format!("{:?}", site.console).contains(TOKEN));
}

#[tokio::test]
async fn signing_out_ends_only_the_session_of_that_browser() {
    let reader = "a-token-for-reading";
    let site = Site::start(Console::new().read_token(reader)).await;
    for token in [TOKEN, reader] {
        let cookie = site.send(&format!("GET /?token={token}"), &[], "").await.cookie();
        assert!(site.send("GET /changes", &[&cookie], "").await.body.contains("Sign out"));
        let reply = site.send("POST /sign-out", &[&cookie, &site.origin()], "").await;
        assert!(reply.header("set-cookie").unwrap().ends_with("Max-Age=0"), "{reply:?}");
        assert_eq!(site.send("GET /changes", &[&cookie], "").await.status, 401);
    }
    assert_eq!(site.get("/changes").await.status, 200);
}

#[tokio::test]
async fn signing_in_returns_only_to_pages_of_the_console() {
    let site = Site::start(Console::new()).await;
    for (next, location) in [
        ("/map?service=a", "/map?service=a"),
        ("https://other.example/map", "/map"),
        ("//other.example", "/other.example"),
        (r"/\other.example", "/other.example"),
        ("/%09/other.example", "/"),
    ] {
        let form = format!("token={TOKEN}&next={next}");
        let reply = site.send("POST /sign-in", &[&site.origin()], &form).await;
        assert_eq!(reply.header("location"), Some(location), "{next}");
    }
}

#[tokio::test]
async fn a_wrong_token_gives_no_rights() {
    let site = Site::start(Console::new()).await;
    for token in ["", &TOKEN[..16], &TOKEN.repeat(2), &TOKEN.to_uppercase()] {
        let link = site.send(&format!("GET /?token={token}"), &[], "").await;
        assert_eq!((link.status, link.header("set-cookie")), (401, None), "{token}");
        let cookie = format!("Cookie: postrider_{}={token}", site.console.address().port());
        for header in [cookie, format!("Authorization: Bearer {token}")] {
            let reply = site.send(CHANGE, &[&site.origin(), &header], "").await;
            assert_eq!(reply.status, 401, "{header}");
            reply.assert_has("Nothing was changed");
        }
    }
    site.get("/changes").await.assert_has("No changes yet");
}

#[tokio::test]
async fn changes_need_a_post_from_a_page_of_the_console() {
    let site = Site::start(Console::new()).await;
    let cookie = site.cookie();
    for origin in ["Origin: http://other.example", "Origin: http://127.0.0.1:1", "Origin: null"] {
        assert_eq!(site.send(CHANGE, &[&cookie, origin], "").await.status, 403, "{origin}");
    }
    assert_eq!(site.send(CHANGE, &[&cookie], "").await.status, 403);
    for method in ["GET", "PUT", "DELETE"] {
        let request = CHANGE.replace("POST", method);
        assert_eq!(site.send(&request, &[&cookie, &site.origin()], "").await.status, 405);
    }
    site.get("/changes").await.assert_has("No changes yet");

    assert_eq!(site.send(CHANGE, &[&cookie, &site.origin()], "").await.status, PASSED);
    let bearer = format!("Authorization: Bearer {TOKEN}");
    assert_eq!(site.send(CHANGE, &[&bearer], "").await.status, PASSED);
    site.get("/changes").await.assert_has("failed This page needs the broker");
}

#[tokio::test]
async fn every_page_needs_a_token_also_on_loopback() {
    let site = Site::start_as_given(Console::new()).await;
    for request in ["GET /", "HEAD /", "GET /dead-letters/show?queue=a", "GET /changes"] {
        assert_eq!(site.send(request, &[], "").await.status, 401, "{request}");
    }
}

#[tokio::test]
async fn a_proxy_that_replaces_the_host_allows_signing_in_and_reading() {
    let site = Site::start(Console::new().allow_host("console.example")).await;
    let (origin, cookie) = ("Origin: https://console.example", site.cookie());
    let reply = site.send("POST /sign-in", &[origin], &format!("token={TOKEN}")).await;
    assert!(reply.header("set-cookie").is_some(), "{reply:?}");
    assert_eq!(site.send("POST /sign-in", &[origin], "token=wrong").await.status, 401);
    assert_eq!(site.send("GET /changes", &[&cookie], "").await.status, 200);
    assert_eq!(
        site.send("GET /changes", &[&cookie, "Host: Console.Example"], "").await.status,
        200
    );
    assert_eq!(site.send(CHANGE, &[&cookie, origin], "").await.status, 403);
}

#[tokio::test]
async fn refuses_unknown_host_names_and_embedding() {
    let site = Site::start_as_given(Console::new()).await;
    let cookie = site.cookie();
    for (header, without_token, with_token) in [
        ("Host: localhost:8000", 401, 200),
        ("Host: [::1]", 401, 200),
        ("Host: 192.0.2.1:7678", 401, 200),
        ("X-Forwarded-For: 192.0.2.1", 401, 200),
        ("Host: other.example", 403, 403),
        ("Host: localhost.other.example", 403, 403),
        ("Host: 127.0.0.1.other.example:80", 403, 403),
        ("Host: ", 403, 403),
        ("Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: image", 403, 403),
        ("Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: document", 401, 200),
    ] {
        let anonymous = site.send("GET /changes", &[header], "").await;
        let signed_in = site.send("GET /changes", &[header, &cookie], "").await;
        assert_eq!((anonymous.status, signed_in.status), (without_token, with_token), "{header}");
    }
}

#[tokio::test]
async fn every_response_forbids_foreign_content() {
    let site = Site::start(Console::new()).await;
    for request in ["GET /changes", "GET /nothing", "GET /assets/console.js", CHANGE] {
        let reply = site.send(request, &[], "").await;
        let policy = reply.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{request}");
    }
}

#[tokio::test]
async fn refuses_large_forms() {
    let site = Site::start(Console::new()).await;
    let (cookie, origin) = (site.cookie(), site.origin());
    let form = "x".repeat(49 << 20);
    assert_eq!(site.send(CHANGE, &[&cookie, &origin], &form).await.status, PASSED);
    assert_eq!(site.send(CHANGE, &[&cookie, &origin], &(form + "x")).await.status, 413);
    let form = "x".repeat((16 << 10) + 1);
    assert_eq!(site.send("POST /sign-in", &[&origin], &form).await.status, 413);
}

#[tokio::test]
async fn explains_wrong_options() {
    let site = Site::start(Console::new()).await;
    let free = || Console::new().bind(([127, 0, 0, 1], 0));
    for (console, kind, text) in [
        (free().token("short"), ErrorKind::Invalid, "16 to 512"),
        (free().token(TOKEN).read_token(TOKEN), ErrorKind::Invalid, "must differ"),
        (free().base_path("https://a.example/b"), ErrorKind::Invalid, "such as /postrider"),
        (free().allow_host("https://console.example"), ErrorKind::Invalid, "omit the scheme"),
        (free().bind(site.console.address()), ErrorKind::Unavailable, "Choose another address"),
    ] {
        let error = console.start().await.unwrap_err();
        assert!(error.kind() == kind && error.message().contains(text), "{error}");
    }
}

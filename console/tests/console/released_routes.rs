//! The routes of each release in `dev/compat/interfaces` still exist.

use std::fs;

use postrider_console::Console;

use crate::support::Site;

#[tokio::test]
async fn every_released_route_is_still_served() {
    // Without a broker and a store, no page can answer that the saga or the task is missing.
    let site = Site::start(Console::new()).await;
    let (cookie, origin) = (site.cookie(), site.origin());
    let is_served = async |route: &str| {
        ![404, 405].contains(&site.send(route, &[&cookie, &origin], "").await.status)
    };
    assert!(!is_served("GET /lost").await && !is_served("POST /changes").await);

    let releases = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/compat/interfaces"));
    let mut releases: Vec<_> = releases.unwrap().map(|entry| entry.unwrap().path()).collect();
    releases.retain(|path| path.is_dir());
    assert!(!releases.is_empty());
    for release in releases {
        for route in fs::read_to_string(release.join("console_routes.txt")).unwrap().lines() {
            assert!(is_served(route).await, "the released route {route} is gone");
        }
    }
}

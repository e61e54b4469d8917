//! The routes in `dev/releases/interfaces` still exist, except the intended breaks.

#[path = "../../../dev/releases/interfaces/lists.rs"]
mod lists;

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

    let (routes, mut served) = (lists::released("console_routes.txt"), Vec::new());
    for route in routes.lines() {
        if is_served(route).await {
            served.push(route);
        }
    }
    lists::assert_kept("console_route", "console_routes.txt", |route| served.contains(&route));
}

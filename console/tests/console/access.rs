//! Host, origin and token.

use postrider_console::Console;

use crate::support::{Site, TOKEN};

#[tokio::test]
async fn the_link_moves_the_token_into_a_cookie() {
    let site = Site::start(Console::new()).await;
    assert_eq!(site.console.link(), format!("http://{}/?token={TOKEN}", site.console.address()));
    let reply = site.send(&format!("GET /sagas?id=a%26b&token={TOKEN}"), &[], "").await;
    assert_eq!((reply.status, reply.header("location")), (303, Some("/sagas?id=a%26b")));
    let cookie = format!("{}; Path=/; HttpOnly; SameSite=Strict", site.cookie());
    assert_eq!(reply.header("set-cookie"), cookie.strip_prefix("Cookie: "));
    site.get("/changes").await.assert_has("No changes yet");
}

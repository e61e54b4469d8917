//! The console in another application.

use axum::{Router, extract::Request, middleware::map_request, routing::get};
use postrider_console::{Console, Operator};
use tokio::net::TcpListener;

use crate::{proxies::CHANGE, support::send};

#[tokio::test]
async fn an_application_mounts_it_under_its_own_sign_in() {
    let sign_in = async |mut request: Request| {
        let operator = match request.headers().get("session").map(|it| it.as_bytes()) {
            Some(b"ann") => Operator::new("Ann"),
            Some(_) => Operator::read_only("Guest"),
            None => return request,
        };
        request.extensions_mut().insert(operator);
        request
    };
    let console =
        Console::new().base_path("/ops/jobs").into_router().unwrap().layer(map_request(sign_in));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(
        axum::serve(listener, Router::new().route("/", get("shop")).merge(console)).into_future(),
    );
    let ask = async |request, session, origin| {
        send(address, request, &["Host: shop.example", "Connection: close", session, origin], "")
            .await
    };
    let (own, foreign) = ("Origin: https://shop.example", "Origin: https://other.example");
    for (request, session, origin, status) in [
        ("GET /", "None: 1", own, 200),
        ("GET /changes", "Session: ann", own, 404),
        ("GET /ops/jobs/changes", "None: 1", own, 403),
        ("GET /ops/jobs", "Session: guest", own, 501),
        (CHANGE, "Session: guest", own, 403),
        (CHANGE, "Session: ann", foreign, 403),
        (CHANGE, "Session: ann", own, 501),
    ] {
        assert_eq!(
            ask(request, session, origin).await.status,
            status,
            "{request} {session} {origin}"
        );
    }
    ask("GET /ops/jobs/changes", "Session: guest", own).await.assert_has("part b Ann");
}

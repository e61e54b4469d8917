use axum::{Router, extract::Path, routing::get};
use postrider::{Error, ErrorKind, prelude::*};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

#[derive(Serialize, Deserialize, Task)]
#[task("divide", output = u8, stored)]
struct Divide(u8);

async fn divide(total: axum::extract::State<u8>, task: Divide) -> Result<u8, HandlerError> {
    total.checked_div(task.0).ok_or_else(|| HandlerError::rejected("ZERO", "no divisor"))
}

async fn submit(post: Postrider, Path(number): Path<u8>) -> Result<String, HandlerError> {
    Ok(post.result(&post.submit(&Divide(number)).await?).await?.to_string())
}

async fn result(
    State(post): State<Postrider>,
    Path(id): Path<TaskId<Divide>>,
) -> Result<String, HandlerError> {
    Ok(post.result(&id).await?.to_string())
}

async fn forbidden() -> Result<(), HandlerError> {
    Err(Error::new(ErrorKind::Unauthorized, "declare", "access refused for user 'shop'").into())
}

#[tokio::test]
async fn routes_use_the_client_and_return_its_errors() -> anyhow::Result<()> {
    let (post, listener) = (crate::connect().await, TcpListener::bind("127.0.0.1:0").await?);
    let routes = Router::new()
        .route("/divide/{number}", get(submit))
        .route("/results/{id}", get(result))
        .route("/secret", get(async || HandlerError::transient("db-7 is down")))
        .route("/forbidden", get(forbidden))
        .route("/busy", get(async || HandlerError::throttled("busy", Duration::from_millis(1_500))))
        .with_state(post.clone());
    let address = listener.local_addr()?;
    let service =
        post.service("math").state(12_u8).task(divide).http(listener, routes).start().await?;
    for (path, status, part) in [
        ("divide/4", "200", "\r\n\r\n3"),
        ("divide/0", "422", r#""code":"ZERO""#),
        ("results/none", "404", "no stored task"),
        ("secret", "503", r#""message":"see the log of the service""#),
        ("forbidden", "503", r#"{"code":"UNAVAILABLE","message":"see the log of the service"}"#),
        ("busy", "429", "retry-after: 2"),
    ] {
        let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
        stream.write_all(format!("GET /{path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
        assert!(response[9..].starts_with(status) && response.contains(part), "{response}");
    }
    assert!(service.stop().await.is_clean());
    Ok(())
}

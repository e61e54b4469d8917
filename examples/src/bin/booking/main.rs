//! Sells seats. Run `cargo run -p postrider-examples --bin booking`, and open its link in two browsers.

mod shop;

use std::{env, io::Write, path::Path as FilePath};

use axum::{
    BoxError, Json, Router,
    extract::Path,
    response::{Html, IntoResponse, Sse, sse},
    routing::{get, post, put},
};
use chrono::TimeDelta;
use futures_util::StreamExt;
use postrider::{core::Env, event_sourcing::Found, prelude::*, sealed::Keys};
use tokio::net::TcpListener;

use crate::shop::{BY_CITY, Checkout, Offer, Paid, Refund, Register, Scheduled};

async fn sign_up(
    post: Postrider,
    Path(id): Path<String>,
    email: String,
) -> Result<(), HandlerError> {
    let email = email.trim().to_lowercase();
    let email = post.subject(format!("customer/{id}")).seal(&email).await?;
    Ok(post.send(&id, &Register { email }).await?)
}

async fn shows(
    post: Postrider,
    Path(city): Path<String>,
) -> Result<Json<Found<Offer>>, HandlerError> {
    let upcoming = post.rows::<Offer>()?.find(&BY_CITY, &city).range(Env::system().timestamp()..);
    Ok(Json(upcoming.take(20).await?))
}

async fn seats(
    post: Postrider,
    Path(show): Path<String>,
) -> Result<impl IntoResponse, HandlerError> {
    let offers = post.rows::<Offer>()?.watch(&show);
    let events = offers.map(|offer| Ok::<_, BoxError>(sse::Event::default().json_data(offer?)?));
    Ok(Sse::new(events).keep_alive(sse::KeepAlive::default()))
}

/// Answers with the price as soon as the seat is held. The saga goes on.
async fn order(
    post: Postrider,
    Path(id): Path<String>,
    Json(checkout): Json<Checkout>,
) -> Result<Json<u32>, HandlerError> {
    let saga = post.saga(id);
    saga.start(&checkout).await?;
    Ok(Json(saga.wait_for_status(|_| true).await?))
}

/// The webhook of the payment provider. A real one first checks the signature of the request.
async fn payment(
    post: Postrider,
    Path(order): Path<String>,
    Json(paid): Json<Paid>,
) -> Result<(), HandlerError> {
    let refund = Refund { payment: paid.payment.clone() };
    let (_, refund) = post.submit_on_commit(&refund, SubmitOptions::default()).await?;
    let saga = post.saga::<Checkout>(order).with_key(&paid.payment);
    Ok(saga.signal_or_commit(&paid, refund).await?)
}

async fn outcome(post: Postrider, Path(order): Path<String>) -> Result<(), HandlerError> {
    Ok(post.saga::<Checkout>(order).result().await?)
}

/// A real service gets its root keys with its other secrets.
fn keys(file: &FilePath) -> anyhow::Result<Keys> {
    if !file.exists() {
        // Only its owner can read such a file.
        let mut new = tempfile::NamedTempFile::new_in(".")?;
        new.write_all(Keys::new_line()?.as_bytes())?;
        new.persist_noclobber(file)?;
    }
    Ok(Keys::from_file(file)?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = env::var("POSTRIDER_URL").unwrap_or("sqlite:booking.db".into());
    let client = Postrider::open(&url).await?.with_keys(keys("booking.keys".as_ref())?);
    for (days, title) in [(1, "Hamlet"), (2, "Carmen")] {
        let starts = Env::system().timestamp() + TimeDelta::days(days);
        shop::schedule(&client, Scheduled { title: title.into(), city: "Oslo".into(), starts })
            .await?;
    }
    let listener =
        TcpListener::bind(env::var("ADDRESS").unwrap_or("127.0.0.1:3000".into())).await?;
    println!("open http://{}", listener.local_addr()?);
    let routes = Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/customers/{id}", put(sign_up))
        .route("/cities/{city}/shows", get(shows))
        .route("/shows/{id}/seats", get(seats))
        .route("/orders/{id}", put(order).get(outcome))
        .route("/orders/{id}/payments", post(payment))
        .with_state(client.clone());
    shop::service(&client).http(listener, routes).run_until_signal().await?;
    Ok(())
}

//! The path of every request: checks, limits, the log of changes, and the layout.

use std::{net::IpAddr, panic::AssertUnwindSafe, time::Duration};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{ConnectInfo, DefaultBodyLimit, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header::SET_COOKIE},
    middleware::{self, Next},
    response::{IntoResponse, Redirect, Response},
};
use futures_util::FutureExt;
use percent_encoding::percent_decode_str;
use postrider_core::Escaped;
use tokio::time::timeout;

use crate::{
    access::header,
    app::App,
    assets,
    audit::Entry,
    change::{Change, Done},
    format::{link, short},
    layout::Visit,
    listener::Peer,
    page::{Failure, Page},
    pages,
};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CHANGE_WAIT: Duration = Duration::from_secs(30);
const MAX_FORM_BYTES: usize = 4 << 20;
/// Applies before the token is known.
const MAX_SIGN_IN_BYTES: usize = 16 << 10;
const MAX_LOGGED_CHARS: usize = 1_000;
const SIGN_IN: &str = "/sign-in";

const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would send forms with the origin `null`.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
    // The listener limits the lifetime of a connection, which must not end a later request.
    ("connection", "close"),
];

/// Anything but a page is a finished response.
enum Reply {
    Page(Page),
    Other(Response),
}

pub(crate) fn routes(app: App) -> Router {
    let pages = pages::routes()
        .fallback(async || Failure::not_found("The console has no such page."))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .with_state(app.clone());
    Router::new().fallback_service(pages).layer(middleware::from_fn_with_state(app, serve))
}

async fn serve(
    State(app): State<App>,
    ConnectInfo(Peer(peer)): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let is_post = request.method() == Method::POST;
    let mut visit = Visit {
        path: request.uri().path().to_owned(),
        back: if is_post { referrer(request.headers()) } else { clean(request.uri()) },
        is_post,
        is_confirmed: false,
        can_read: false,
        can_change: false,
        done: None,
    };
    let mut response = match admit(&app, &mut visit, peer.ip(), request, next).await {
        Ok(Reply::Other(response)) => response,
        Ok(Reply::Page(page)) => visit.show(&app, Ok(page)),
        Err(failure) => visit.show(&app, Err(failure)),
    };
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

async fn admit(
    app: &App,
    visit: &mut Visit,
    client: IpAddr,
    request: Request,
    next: Next,
) -> Result<Reply, Failure> {
    let refuse = |failure: Failure, path: &str| {
        let (path, why) = (short(path, MAX_LOGGED_CHARS), short(&failure.text, MAX_LOGGED_CHARS));
        tracing::warn!(%client, path = %Escaped(path), reason = %Escaped(why), "request refused");
        failure
    };
    let is_signing_in = visit.is_post && visit.path == SIGN_IN;
    let rights = match is_signing_in {
        true => app.access().check_sign_in(request.headers()),
        false => app.access().check(request.headers(), visit.is_post),
    };
    let rights = rights.map_err(|failure| refuse(failure, &visit.path))?;
    (visit.can_read, visit.can_change) = (rights.can_read, rights.can_change);

    if is_signing_in {
        let (parts, body) = request.into_parts();
        let form = pairs(&read_form(body, MAX_SIGN_IN_BYTES).await?);
        visit.back = local(value(&form, "next").unwrap_or_default());
        let token = value(&form, "token").unwrap_or_default();
        return sign_in(app, token.trim(), &parts.headers, &visit.back)
            .map_err(|failure| refuse(failure, SIGN_IN));
    }
    if visit.is_post {
        if !rights.can_change {
            let failure = needs_token("Nothing was changed, because changes need the token.");
            return Err(refuse(failure, &visit.path));
        }
        return change(app, visit, client, request, next).await;
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let text = "The console accepts only GET and POST.";
        return Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "Invalid request", text));
    }
    if let Some(asset) = assets::find(&visit.path) {
        return Ok(Reply::Other(asset));
    }
    let query = pairs(request.uri().query().unwrap_or_default());
    if let Some(token) = value(&query, "token") {
        return sign_in(app, token, request.headers(), &visit.back)
            .map_err(|failure| refuse(failure, &visit.path));
    }
    if visit.path == SIGN_IN {
        visit.back = referrer(request.headers());
        return Err(needs_token(""));
    }
    if !rights.can_read {
        return Err(needs_token(""));
    }
    visit.done = value(&query, "done").and_then(|id| app.audit().outcome(id.parse().ok()?));
    timeout(READ_TIMEOUT, run(request, next)).await.unwrap_or_else(|_| {
        let seconds = READ_TIMEOUT.as_secs();
        Err(Failure::unavailable(format!(
            "The broker or the store did not respond within {seconds} s."
        )))
    })
}

fn needs_token(text: &str) -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, "Sign in", text)
}

/// The redirect takes the token out of the address bar.
fn sign_in(app: &App, token: &str, headers: &HeaderMap, next: &str) -> Result<Reply, Failure> {
    if !app.access().is_token(token) {
        return Err(needs_token("The token is wrong. A generated one is new after each start."));
    }
    let cookie = [(SET_COOKIE, app.access().cookie(headers))];
    Ok(Reply::Other((cookie, Redirect::to(next)).into_response()))
}

/// Runs a change in a task of its own, so that it ends and is logged even if the browser leaves.
async fn change(
    app: &App,
    visit: &mut Visit,
    client: IpAddr,
    request: Request,
    next: Next,
) -> Result<Reply, Failure> {
    let (mut parts, body) = request.into_parts();
    let form = read_form(body, MAX_FORM_BYTES).await?;
    let action = clean(&parts.uri);
    let fields = pairs(&form);
    // After a confirmation, the referrer is the question.
    if let Some(origin) = value(&fields, "confirmed_from") {
        (visit.back, visit.is_confirmed) = (local(origin), true);
    }
    let back = visit.back.clone();
    parts.extensions.insert(Change { action: action.clone(), fields: fields.into(), back });
    let request = Request::from_parts(parts, form.into());

    let (log, id, at) = (app.clone(), app.env().random(), app.now());
    let record = move |succeeded, outcome: &str| {
        let request = short(&percent_decode_str(&action).decode_utf8_lossy(), MAX_LOGGED_CHARS);
        let outcome = short(outcome, MAX_LOGGED_CHARS);
        log.audit().record(Entry { id, at, client, request, succeeded, outcome });
    };
    let task = app.spawn_change(async move {
        let reply = run(request, next).await;
        match &reply {
            Ok(Reply::Other(response)) => {
                if let Some(Done { message, next }) = response.extensions().get() {
                    record(true, message);
                    let next = link(next, &[("done", &id.to_string())]);
                    return Ok(Reply::Other(Redirect::to(&next).into_response()));
                }
                record(true, response.status().as_str());
            }
            Ok(Reply::Page(page)) => record(true, &page.title),
            // A question has changed nothing.
            Err(failure) if failure.status.is_success() => {}
            Err(failure) => record(false, &failure.text),
        }
        reply
    });
    match timeout(CHANGE_WAIT, task).await {
        Ok(reply) => reply.map_err(Failure::internal)?,
        Err(_) => {
            let text = "The change continues. The page Changes will show its outcome.";
            Err(Failure::new(StatusCode::ACCEPTED, "Still running", text))
        }
    }
}

async fn run(request: Request, next: Next) -> Result<Reply, Failure> {
    let response = AssertUnwindSafe(next.run(request)).catch_unwind().await;
    let mut response = response.map_err(|_| Failure::internal("The console has a bug."))?;
    if let Some(page) = response.extensions_mut().remove() {
        return Ok(Reply::Page(page));
    }
    if let Some(failure) = response.extensions_mut().remove() {
        return Err(failure);
    }
    let status = response.status();
    if !status.is_client_error() {
        return Ok(Reply::Other(response));
    }
    // axum has rejected the method, the query or the form.
    let text = to_bytes(response.into_body(), MAX_FORM_BYTES).await.unwrap_or_default();
    let text = match status {
        StatusCode::METHOD_NOT_ALLOWED => "Pages need GET, and changes need POST.".into(),
        _ => String::from_utf8_lossy(&text),
    };
    Err(Failure::new(status, "Invalid request", text))
}

async fn read_form(body: Body, max_bytes: usize) -> Result<String, Failure> {
    let refuse = |status, text| Failure::new(status, "Invalid request", text);
    let slow = format!("The form did not arrive within {} s.", READ_TIMEOUT.as_secs());
    let large = format!("The form is incomplete, or larger than {} KiB.", max_bytes >> 10);
    let bytes = timeout(READ_TIMEOUT, to_bytes(body, max_bytes)).await;
    let bytes = bytes.map_err(|_| refuse(StatusCode::REQUEST_TIMEOUT, slow))?;
    let bytes = bytes.map_err(|_| refuse(StatusCode::PAYLOAD_TOO_LARGE, large))?;
    String::from_utf8(bytes.into()).map_err(|_| Failure::invalid("The form is not UTF-8."))
}

/// Decodes a query or a form.
fn pairs(text: &str) -> Vec<(String, String)> {
    let decode = |it: &str| percent_decode_str(&it.replace('+', " ")).decode_utf8_lossy().into();
    let pairs = text.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (decode(name), decode(value))).collect()
}

fn value<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(it, _)| it == name).map(|(_, value)| value.as_str())
}

fn referrer(headers: &HeaderMap) -> String {
    local(header(headers, "referer").unwrap_or_default())
}

/// Returns a link within the console, whatever the URL is.
fn local(url: &str) -> String {
    let uri = url.parse::<Uri>().ok().filter(|uri| uri.path() != SIGN_IN);
    uri.map_or_else(|| "/".to_owned(), |uri| clean(&uri))
}

/// Returns the path and the query, without the parameters of the frame.
fn clean(uri: &Uri) -> String {
    // Browsers take what follows two slashes or backslashes as a host.
    let path = format!("/{}", uri.path().trim_start_matches(['/', '\\']));
    let query = pairs(uri.query().unwrap_or_default());
    let query = query.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    link(&path, &query.filter(|(name, _)| !["token", "done"].contains(name)).collect::<Vec<_>>())
}

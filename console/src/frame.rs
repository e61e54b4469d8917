//! The path of every request: checks, limits, the log of changes, and the layout.

use std::{
    net::SocketAddr,
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{ConnectInfo, DefaultBodyLimit, Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{CONNECTION, HOST, SET_COOKIE},
    },
    middleware::{self, Next},
    response::{IntoResponse, Redirect, Response},
};
use futures_util::FutureExt;
use percent_encoding::percent_decode_str;
use postrider_core::Escaped;
use postrider_patterns::operations::{ChangeRecord, ChangedSubjects};
use tokio::time::timeout;

use crate::{
    access::header,
    app::App,
    assets,
    audit::{self, Client},
    blocking::on_blocking_pool,
    change::{Change, Done},
    format::{link, short},
    layout::Visit,
    listener::Peer,
    location::{SIGN_IN, SIGN_OUT, clean, local, pairs, referrer, value},
    operator::Operator,
    page::{Failure, Page},
    pages,
    sessions::Rights,
};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CHANGE_WAIT: Duration = Duration::from_secs(30);
/// For a change that has a page with its progress.
const PROGRESS_WAIT: Duration = Duration::from_secs(2);
/// The largest body fits, although each of its bytes may be encoded as three.
const MAX_FORM_BYTES: usize = 49 << 20;
/// Applies before the token is known.
const MAX_SIGN_IN_BYTES: usize = 16 << 10;
const MAX_LOGGED_CHARS: usize = 1_000;

/// The parameters that name what a request changes.
const SUBJECTS: [&str; 4] = ["id", "queue", "name", "service"];
const HEADERS: [(&str, &str); 6] = [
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

async fn serve(State(app): State<App>, mut request: Request, next: Next) -> Response {
    // HTTP/2 has the host only in the URI.
    if let Some(host) = request.uri().authority().and_then(|it| it.as_str().parse().ok()) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    let (base, is_post) = (&app.access().base, request.method() == Method::POST);
    *request.uri_mut() = base.strip(request.uri());
    let mut visit = Visit {
        path: request.uri().path().to_owned(),
        back: if is_post { referrer(request.headers(), base) } else { clean(request.uri()) },
        is_post,
        rights: Rights::Nothing,
        done: None,
    };
    let mut response = match admit(&app, &mut visit, client(&app, &request), request, next).await {
        Ok(Reply::Other(response)) => response,
        Ok(Reply::Page(page)) => visit.show(&app, Ok(page)),
        Err(failure) => visit.show(&app, Err(failure)),
    };
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    // The listener limits the lifetime of a connection, which must not end a later request.
    if !app.access().is_mounted {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn client(app: &App, request: &Request) -> Client {
    let (extensions, headers) = (request.extensions(), request.headers());
    let own = extensions.get().map(|ConnectInfo(Peer(it))| it);
    let address = own.or_else(|| extensions.get::<ConnectInfo<SocketAddr>>().map(|it| &it.0));
    let named =
        headers.get(&app.access().user_header).map(|it| String::from_utf8_lossy(it.as_bytes()));
    let user = extensions.get::<Operator>().map(|it| &*it.name).or(named.as_deref());
    let [forwarded_for, user] =
        [header(headers, "x-forwarded-for"), user].map(|it| Some(short(it?, MAX_LOGGED_CHARS)));
    Client {
        address: address.map_or_else(|| "unknown".to_owned(), |it| it.ip().to_string()),
        forwarded_for,
        user,
    }
}

async fn admit(
    app: &App,
    visit: &mut Visit,
    client: Client,
    request: Request,
    next: Next,
) -> Result<Reply, Failure> {
    // Load balancers have no token, and send any host name.
    if visit.path == "/health" && !visit.is_post {
        let answer = match app.is_live() {
            true => (StatusCode::OK, "ok\n"),
            false => (StatusCode::SERVICE_UNAVAILABLE, "not live\n"),
        };
        return Ok(Reply::Other(answer.into_response()));
    }
    let refuse = |failure: Failure, path: &str| {
        let (path, why) = (short(path, MAX_LOGGED_CHARS), short(&failure.text, MAX_LOGGED_CHARS));
        let Client { address: client, forwarded_for, user } = &client;
        tracing::warn!(%client, forwarded_for, user, path = %Escaped(path), reason = %Escaped(why), "request refused");
        failure
    };
    let is_signing_in = visit.is_post && visit.path == SIGN_IN;
    let is_signing_out = visit.is_post && visit.path == SIGN_OUT && !app.access().is_mounted;
    let rights = match is_signing_in || is_signing_out {
        true => app.access().check_sign_in(request.headers()),
        false => app.access().check(request.headers(), request.extensions().get(), visit.is_post),
    };
    let rights = rights.map_err(|failure| refuse(failure, &visit.path))?;
    visit.rights = rights;

    if is_signing_out {
        let cookie = (rights != Rights::Nothing)
            .then(|| [(SET_COOKIE, app.access().sign_out(request.headers()))]);
        return Ok(Reply::Other((cookie, redirect(app, SIGN_IN)).into_response()));
    }
    if is_signing_in {
        let (parts, body) = request.into_parts();
        let form = pairs(&read_form(body, MAX_SIGN_IN_BYTES).await?);
        visit.back = local(value(&form, "next").unwrap_or_default());
        let token = value(&form, "token").unwrap_or_default();
        return sign_in(app, token.trim(), &parts.headers, &visit.back)
            .map_err(|failure| refuse(failure, SIGN_IN));
    }
    if visit.is_post {
        let failure = match rights {
            Rights::All => return change(app, visit, client, request, next).await,
            Rights::ReadOnly => {
                Failure::forbidden("Nothing was changed, because your access is read-only.")
            }
            Rights::Nothing => needs_token("Nothing was changed, because you are not signed in."),
        };
        return Err(refuse(failure, &visit.path));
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
        visit.back = referrer(request.headers(), &app.access().base);
        return Err(needs_token(""));
    }
    if rights == Rights::Nothing {
        return Err(needs_token(""));
    }
    visit.done = value(&query, "done").and_then(|id| app.audit().outcome(id));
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

fn redirect(app: &App, page: &str) -> Response {
    Redirect::to(&app.access().base.join(page)).into_response()
}

/// The redirect takes the token out of the address bar.
fn sign_in(app: &App, token: &str, headers: &HeaderMap, next: &str) -> Result<Reply, Failure> {
    let wrong = || needs_token("The token is wrong. A generated one is new after each start.");
    let cookie = [(SET_COOKIE, app.access().sign_in(token, headers).ok_or_else(wrong)?)];
    Ok(Reply::Other((cookie, redirect(app, next)).into_response()))
}

/// Runs a change in a task of its own, so that it ends and is logged even if the browser leaves.
async fn change(
    app: &App,
    visit: &mut Visit,
    client: Client,
    request: Request,
    next: Next,
) -> Result<Reply, Failure> {
    let (mut parts, body) = request.into_parts();
    let form = read_form(body, MAX_FORM_BYTES).await?;
    app.check_broker_known().await?;
    let action = clean(&parts.uri);
    let (fields, form) = on_blocking_pool(async { (pairs(&form), form) }).await;
    // After a confirmation, the referrer is the question.
    if let Some(origin) = value(&fields, "confirmed_from") {
        visit.back = local(origin);
    }
    let (back, progress) = (visit.back.clone(), Arc::new(OnceLock::new()));
    let record = describe(app, &client, &action, &fields);
    let is_confirmed = value(&fields, "confirmed") == Some("yes");
    let changed = ChangedSubjects::default();
    parts.extensions.insert(Change {
        action,
        fields: fields.into(),
        back,
        progress: Arc::clone(&progress),
        record: record.clone(),
        changed: changed.clone(),
    });
    let request = Request::from_parts(parts, form.into());
    let own = app.clone();
    let mut task = app.spawn_change(async move {
        // It may take long, and a kill must leave a trace. Any other request may only lead to a question.
        if is_confirmed {
            audit::store(&own, &record).await;
        }
        let mut reply = run(request, next).await;
        let outcome = match &mut reply {
            Ok(Reply::Other(response)) => Ok(match response.extensions_mut().remove() {
                Some(Done { message, next }) => {
                    *response = redirect(&own, &link(&next, &[("done", &record.id.to_string())]));
                    message
                }
                None => response.status().as_str().to_owned(),
            }),
            Ok(Reply::Page(page)) => Ok(page.title.clone()),
            // A question has changed nothing.
            Err(failure) if failure.status.is_success() => return reply,
            Err(failure) => Err(failure.text.clone()),
        };
        let shorten = |text: String| short(&text, MAX_LOGGED_CHARS);
        audit::finish(&own, &client, record, &changed, outcome.map(shorten).map_err(shorten)).await;
        reply
    });
    if let Ok(reply) = timeout(PROGRESS_WAIT, &mut task).await {
        return reply.map_err(Failure::internal)?;
    }
    if let Some(page) = progress.get() {
        return Ok(Reply::Other(redirect(app, page)));
    }
    match timeout(CHANGE_WAIT, task).await {
        Ok(reply) => reply.map_err(Failure::internal)?,
        Err(_) => {
            let text = "The change continues. The page Changes will show its outcome.";
            Err(Failure::new(StatusCode::ACCEPTED, "Still running", text))
        }
    }
}

fn describe(app: &App, client: &Client, action: &str, fields: &[(String, String)]) -> ChangeRecord {
    let request = short(&percent_decode_str(action).decode_utf8_lossy(), MAX_LOGGED_CHARS);
    let mut record = ChangeRecord::new(app.env(), client.describe(), request);
    record.at = app.store().map_or(record.at, |it| it.timestamp());
    record.why = value(fields, "reason").filter(|it| !it.trim().is_empty()).map(str::to_owned);
    let (path, query) = action.split_once('?').unwrap_or((action, ""));
    // The query of a selection has conditions, and no IDs.
    let is_subject = |name: &str| SUBJECTS.contains(&name) && !path.ends_with("/repair");
    record.subjects =
        pairs(query).into_iter().filter(|it| is_subject(&it.0)).map(|it| it.1).collect();
    record
}

async fn run(request: Request, next: Next) -> Result<Reply, Failure> {
    let response = AssertUnwindSafe(on_blocking_pool(next.run(request))).catch_unwind().await;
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::{Console, pages};

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn read_only_access_is_refused_on_every_route_that_changes_something() {
        let (admin, reader) = ("a-token-for-changes", "a-token-for-reading");
        // A router lists its paths only in this way.
        let router = format!("{:?}", pages::routes());
        let paths: BTreeSet<_> =
            router.split('"').filter(|it| it.starts_with('/') && !it.contains('{')).collect();
        let console = || Console::new().bind(([127, 0, 0, 1], 0)).token(admin).read_token(reader);
        let (shared, locked) =
            (console().start().await.unwrap(), console().read_only().start().await.unwrap());
        let agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .build()
            .new_agent();
        let mut changes = 0;
        for path in paths {
            let status = |address, method, token| {
                let request = ureq::http::Request::builder()
                    .method(method)
                    .uri(format!("http://{address}{path}"));
                let request = request.header("authorization", format!("Bearer {token}"));
                agent.run(request.body("").unwrap()).unwrap().status().as_u16()
            };
            let is_change = status(shared.address(), "POST", admin) != 405;
            changes += usize::from(is_change);
            for (address, token) in [(shared.address(), reader), (locked.address(), admin)] {
                assert_eq!(
                    ["POST", "PUT", "DELETE"].map(|it| status(address, it, token)),
                    [403, 405, 405],
                    "{path}"
                );
                let read = status(address, "GET", token);
                assert!(
                    is_change == (read == 405) && ![401, 403].contains(&read),
                    "{path}: {read}"
                );
            }
        }
        assert!(changes >= 20, "only {changes} changes in {router}");
    }
}

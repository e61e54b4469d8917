//! The messages that wait in the outbox, and those that could not be published.

use std::sync::Arc;

use askama::Template;
use axum::{
    Router,
    extract::{Query, State},
    routing::{get, post},
};
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Error};
use postrider_patterns::{
    dead_letters::DeadMessage,
    operations::Proposal,
    outbox::{OutboxStatus, UnpublishedMessage},
    store::OutboxMessage,
};
use serde::Deserialize;

use super::stored::{self, ROWS, read};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::plural,
    page::{Failure, Page},
    questions::agreed,
};

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/outbox", get(list))
        .route("/outbox/show", get(show))
        .route("/outbox/publish", post(publish))
        .route("/outbox/discard", post(discard))
}

/// A waiting or unpublished message, without its body.
struct Row {
    id: u64,
    key: String,
    message_type: String,
    /// Or why the message cannot be decoded.
    destination: String,
    created_at: Option<DateTime<Utc>>,
    /// Why it could not be published. `None` if it waits.
    reason: Option<String>,
}

impl Row {
    fn new(id: u64, key: &str, envelope: &Result<Envelope, Error>, reason: Option<&str>) -> Self {
        let message = envelope.as_ref().ok().map(|envelope| &envelope.message);
        Self {
            id,
            key: key.to_owned(),
            message_type: message
                .and_then(|it| it.message_type.as_deref())
                .unwrap_or("")
                .to_owned(),
            destination: envelope
                .as_ref()
                .map_or_else(ToString::to_string, |it| it.address.to_string()),
            created_at: message.and_then(OutboxStatus::created_at),
            reason: reason.map(str::to_owned),
        }
    }

    fn waiting(message: &OutboxMessage) -> Self {
        Self::new(message.id, &message.key, &message.envelope(), None)
    }

    fn unpublished(message: &UnpublishedMessage) -> Self {
        Self::new(message.id, &message.key, &message.envelope(), Some(&message.reason))
    }
}

/// The IDs after which the two lists begin.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Cursors {
    waiting: u64,
    unpublished: u64,
}

#[derive(Template)]
#[template(path = "outbox/list.html")]
struct List {
    status: OutboxStatus,
    after: Cursors,
    waiting: Vec<Row>,
    unpublished: Vec<Row>,
    now: DateTime<Utc>,
}

/// Returns the cursor of the next page, if there may be one.
fn next(rows: &[Row]) -> Option<u64> {
    rows.get(ROWS - 1).map(|row| row.id)
}

async fn list(State(app): State<App>, Query(after): Query<Cursors>) -> Result<Page, Failure> {
    let store = app.store()?;
    let (status, waiting, unpublished) = read(async {
        tokio::try_join!(
            OutboxStatus::read(&store),
            store.messages(after.waiting, ROWS),
            UnpublishedMessage::list(&*store, after.unpublished, ROWS),
        )
    })
    .await?;
    let waiting = waiting.iter().map(Row::waiting).collect();
    let unpublished = unpublished.iter().map(Row::unpublished).collect();
    Ok(Page::new("Outbox", &List { status, after, waiting, unpublished, now: app.now() })?.live())
}

#[derive(Deserialize)]
struct Id {
    id: u64,
}

#[derive(Template)]
#[template(path = "outbox/show.html")]
struct Show {
    row: Row,
    body: Option<String>,
    headers: Vec<(String, String)>,
}

async fn show(State(app): State<App>, Query(Id { id }): Query<Id>) -> Result<Page, Failure> {
    let store = app.store()?;
    // In this order, a message that is set aside between the queries is found.
    let waiting = read(store.messages(id.saturating_sub(1), 1)).await?;
    let (row, envelope) = if let Some(message) = waiting.iter().find(|message| message.id == id) {
        (Row::waiting(message), message.envelope())
    } else if let Some(message) = read(UnpublishedMessage::find(&*store, id)).await? {
        (Row::unpublished(&message), message.envelope())
    } else {
        return Err(Failure::not_found(format!("Message {id} was published or discarded.")));
    };
    let (mut body, mut headers) = (None, Vec::new());
    if let Ok(envelope) = envelope {
        body = Some(stored::body(envelope.message.content_type.as_deref(), &envelope.message.body));
        let message = DeadMessage::new(Arc::new(envelope));
        headers.extend(message.readable_headers().map(|(name, value)| (name.to_owned(), value)));
    }
    Page::new(format!("Message {id}"), &Show { row, body, headers })
}

/// One message, or all of them.
#[derive(Deserialize)]
struct Selection {
    id: Option<u64>,
    #[serde(default)]
    all: bool,
}

impl Selection {
    async fn ids(&self, app: &App) -> Result<Vec<u64>, Failure> {
        let store = app.store()?;
        let ids = match self.id {
            Some(id) => vec![id],
            None if self.all => {
                app.check_one_tenant().await?;
                UnpublishedMessage::ids(&*store).await?
            }
            None => return Err(Failure::invalid("No message is selected.")),
        };
        let Some(tenant) = app.tenant().await? else { return Ok(ids) };
        Ok(UnpublishedMessage::of_tenant(&*store, ids, &tenant).await?)
    }
}

async fn publish(State(app): State<App>, Query(it): Query<Selection>) -> Result<Done, Failure> {
    let store = app.store()?;
    let count = UnpublishedMessage::publish_all(&*store, &it.ids(&app).await?).await?;
    let message = format!("Returned {} to the outbox.", plural(count, "message"));
    Ok(Done::new(message, "/outbox"))
}

async fn discard(
    State(app): State<App>,
    change: Change,
    Query(it): Query<Selection>,
) -> Result<Done, Failure> {
    let store = app.store()?;
    let propose = async {
        let mut ids = it.ids(&app).await?;
        if let Some(id) = it.id
            && UnpublishedMessage::find(&*store, id).await?.is_none()
        {
            ids.clear();
        }
        let proposal = Proposal::listing(&ids).of(ids);
        let what = plural(proposal.count, "unpublished message");
        let consequence = "A discarded message is deleted, and is never published. Others stay.";
        let mut question =
            Question::new(&format!("Discard {what}?"), consequence, &format!("Discard {what}"));
        question.member_page = Some("/outbox/show");
        Ok((question, proposal))
    };
    let count =
        UnpublishedMessage::discard_all(&*store, &agreed(&app, &change, propose).await?).await?;
    Ok(Done::new(format!("Discarded {}.", plural(count, "message")), "/outbox"))
}

//! Redrives a dead letter with another body.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Form, Query, State},
};
use postrider_core::ErrorKind;
use postrider_patterns::{
    DeadLetters,
    dead_letters::{DeadLetterFilter, DeadMessage, Fingerprint, RedriveOptions},
    operations::{Proposal, shell_word},
};
use serde::Deserialize;

use super::{
    letter::{self, Address},
    reader::{Reader, Readers},
    repair::conclude,
    target::Selection,
};
use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{short, short_json},
    page::Failure,
    questions::agreed,
};

#[derive(Deserialize)]
pub(super) struct Edit {
    body: String,
    /// Present if `body` has only the fields to change.
    merge: Option<String>,
}

pub(super) async fn edit(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(address): Query<Address>,
    Form(Edit { body, merge }): Form<Edit>,
) -> Result<Done, Failure> {
    let (reader, fingerprint) =
        (readers.of(&app, &address.queue, &address.text)?, address.letter.parse()?);
    let is_merge = merge.is_some();
    let propose = async {
        let dead = load(&app, &reader, fingerprint).await?;
        let edited =
            if is_merge { dead.with_merged_fields(&body) } else { dead.with_json_body(&body) };
        let question = ask(&app, &reader.queue, &dead, &edited?).await?;
        Ok((question, Proposal::listing([dead.id()]).of((dead, body, is_merge))))
    };
    let (dead, body, is_merge) = agreed(&app, &change, propose).await?;
    let selection = Selection {
        fingerprints: vec![fingerprint],
        description: describe(&dead),
        ..Selection::default()
    };
    let changed = &change.changed;
    let redrive = |letters: DeadLetters| async move {
        let letters = changed.watch(letters);
        match is_merge {
            true => letters.redrive_merged(&dead, &body, RedriveOptions::default()).await,
            false => letters.redrive_edited(&dead, &body, RedriveOptions::default()).await,
        }
    };
    let report = reader.repair(&app, redrive).await?;
    let mut done = conclude("Redrove", &selection, &reader, &report)?;
    if report.original_not_kept.is_some() {
        done.message += ". Its original is not kept";
    }
    Ok(done)
}

fn describe(dead: &DeadMessage) -> String {
    format!("the dead letter {} with an edited body", dead.id())
}

async fn ask(
    app: &App,
    queue: &str,
    dead: &DeadMessage,
    edited: &DeadMessage,
) -> Result<Question, Failure> {
    let original = match DeadLetters::of(&app.transport()?, queue).declare_originals().await {
        Ok(()) => format!(
            "The original is kept. To read it, run: postrider dead-letters show --originals -- {} {}",
            shell_word(queue),
            shell_word(&dead.id())
        ),
        Err(error) if error.kind() == ErrorKind::Unauthorized => format!(
            "The original is not kept, because {}. Or copy its body now: {}",
            error.message(),
            short(dead.readable_body().as_str(), letter::MAX_BODY_BYTES)
        ),
        Err(error) => return Err(error.into()),
    };
    let dropped = match &dead.dropped_fields(edited)[..] {
        [] => "The edit drops no field.".to_owned(),
        fields => format!("The edit drops: {}.", short(&fields.join(", "), letter::MAX_BODY_BYTES)),
    };
    let title = format!("Redrive {}?", describe(dead));
    let mut question = Question::new(&title, &format!("{dropped} {original}"), "Redrive");
    question
        .bodies
        .push(("New body", short_json(edited.readable_body().as_str(), letter::MAX_BODY_BYTES)));
    Ok(question)
}

async fn load(
    app: &App,
    reader: &Arc<Reader>,
    fingerprint: Fingerprint,
) -> Result<DeadMessage, Failure> {
    if let Some(dead) = reader.message(fingerprint) {
        return Ok(dead);
    }
    let id = fingerprint.to_string();
    // Otherwise, the fingerprint could also be the beginning of another ID.
    let filter = DeadLetterFilter::all().matching(move |dead| dead.fingerprint() == fingerprint);
    let find = |letters: DeadLetters| async move { letters.find(&filter, &[&id]).await };
    let found = reader.repair(app, find).await?.pop().flatten();
    found.map(|found| found.first).ok_or_else(letter::gone)
}

//! Redrives a dead letter with another body.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Form, Query, State},
};
use postrider_core::ErrorKind;
use postrider_patterns::{
    DeadLetters,
    codec::Limits,
    dead_letters::{DeadLetterFilter, DeadMessage, Fingerprint, RedriveOptions},
    operations::shell_word,
};
use serde::Deserialize;

use super::{
    letter::{self, Address, Draft},
    reader::{Reader, Readers, Selection},
    repair::conclude,
};
use crate::{
    app::App,
    change::{Change, Done},
    format::short,
    page::Failure,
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
    // The form is shown again for a short draft, so that a typing error can be corrected.
    if body.len() > letter::MAX_BODY_BYTES {
        Limits::default().check_json(&body, 0)?;
    }
    let dead = load(&app, &reader, fingerprint).await?;
    let is_merge = merge.is_some();
    let edited = if is_merge { dead.with_merged_fields(&body) } else { dead.with_json_body(&body) };
    let edited = match edited {
        Ok(edited) => edited,
        Err(error) => {
            let form = letter::page(&reader.queue, &dead, Some(Draft { text: &body, is_merge }))?;
            return Err(Failure::from(error).with_page(form));
        }
    };
    let original = match DeadLetters::of(&app.transport()?, &reader.queue).declare_originals().await
    {
        Ok(()) => format!(
            "The original is kept. To read it, run: postrider dead-letters show --originals -- {} {}",
            shell_word(&reader.queue),
            shell_word(&dead.id())
        ),
        Err(error) if error.kind() == ErrorKind::Unauthorized => format!(
            "The original is not kept, because {}. Or copy its body now: {}",
            error.message(),
            short(dead.readable_body().as_str(), letter::MAX_BODY_BYTES)
        ),
        Err(error) => return Err(error.into()),
    };
    let dropped = match &dead.dropped_fields(&edited)[..] {
        [] => "The edit drops no field.".to_owned(),
        fields => format!("The edit drops: {}.", short(&fields.join(", "), letter::MAX_BODY_BYTES)),
    };
    let description = format!("the dead letter {} with an edited body", dead.id());
    change.confirm(
        format!("Redrive {description}?"),
        format!("{dropped} {original}"),
        "Redrive",
    )?;
    let changed = &change.changed;
    let redrive = |letters: DeadLetters| async move {
        let letters = changed.watch(letters);
        match is_merge {
            true => letters.redrive_merged(&dead, &body, RedriveOptions::default()).await,
            false => letters.redrive_edited(&dead, &body, RedriveOptions::default()).await,
        }
    };
    let selection = Selection { fingerprints: vec![fingerprint], description, blocks_keys: false };
    let report = reader.repair(&app, redrive).await?;
    let mut done = conclude("Redrove", &selection, &reader, &report)?;
    if report.original_not_kept.is_some() {
        done.message += ". Its original is not kept";
    }
    Ok(done)
}

async fn load(
    app: &App,
    reader: &Arc<Reader>,
    fingerprint: Fingerprint,
) -> Result<DeadMessage, Failure> {
    if let Some(dead) = reader.last().and_then(|it| it.index.messages.get(&fingerprint).cloned()) {
        return Ok(dead);
    }
    let id = fingerprint.to_string();
    // Otherwise, the fingerprint could also be the beginning of another ID.
    let filter = DeadLetterFilter::all().matching(move |dead| dead.fingerprint() == fingerprint);
    let find = |letters: DeadLetters| async move { letters.find(&filter, &[&id]).await };
    let found = reader.repair(app, find).await?.pop().flatten();
    found.map(|found| found.first).ok_or_else(letter::gone)
}

//! Redrives, edits and discards dead letters.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Form, Query, State},
};
use postrider_core::ErrorKind;
use postrider_patterns::{
    DeadLetters,
    dead_letters::{DeadLetterFilter, DeadLetterReport, DeadMessage, Fingerprint, RedriveOptions},
    operations::shell_word,
};
use serde::Deserialize;

use super::{
    letter::{self, Address, Draft},
    reader::{Reader, Readers, Search, Selection},
};
use crate::{
    app::App,
    change::{Change, Done},
    format::{link, plural, short},
    page::Failure,
};

/// One dead letter, or a group.
#[derive(Deserialize)]
pub(super) struct Target {
    queue: String,
    letter: Option<String>,
    #[serde(default)]
    group: String,
    /// The ID of the search that showed the group.
    #[serde(default)]
    search: String,
}

#[derive(Deserialize)]
pub(super) struct Edit {
    body: String,
    /// Present if `body` has only the fields to change.
    merge: Option<String>,
}

impl Target {
    fn select(&self, reader: &Reader, change: &Change) -> Result<Arc<Selection>, Failure> {
        if let Some(letter) = &self.letter {
            let fingerprint = letter.parse()?;
            let id = reader.last().and_then(|search| search.index.id_of(fingerprint));
            let description = format!("the dead letter {}", id.as_ref().unwrap_or(letter));
            return Ok(Arc::new(Selection {
                fingerprints: vec![fingerprint],
                description,
                blocks_keys: false,
            }));
        }
        // A confirmation must not extend to the dead letters of a later search.
        let is_confirmed = change.fields("confirmed").next().is_some();
        let select = |search: &Search| {
            let (cause, group) = search.index.group(&self.group)?;
            let count = plural(group.letters.len() as u64, "dead letter");
            (search.id == self.search || !is_confirmed).then(|| Selection {
                fingerprints: group.letters.iter().map(|letter| letter.fingerprint).collect(),
                description: format!("{count} with {}", cause.reason),
                blocks_keys: group.blocks_keys,
            })
        };
        reader.selection(format!("{} {}", self.search, self.group), select).ok_or_else(|| {
            Failure::not_found("The queue has changed since this group was shown. Choose it again.")
        })
    }
}

impl Selection {
    fn filter(&self) -> DeadLetterFilter {
        DeadLetterFilter::all().once_each(self.fingerprints.iter().copied())
    }
}

pub(super) async fn redrive(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(target): Query<Target>,
) -> Result<Done, Failure> {
    let reader = readers.of(&app, &target.queue)?;
    let selection = target.select(&reader, &change)?;
    if target.letter.is_none() {
        let others = match selection.blocks_keys {
            true => "So are all other dead letters of the keys that they block, in order.",
            false => "Dead letters that have arrived since stay.",
        };
        let consequence = format!("They are handled again from {}. {others}", reader.queue);
        change.confirm(format!("Redrive {}?", selection.description), consequence, "Redrive")?;
    }
    let filter = selection.filter();
    let redrive = |letters: DeadLetters| async move {
        letters.redrive(&filter, RedriveOptions::default()).await
    };
    conclude("Redrove", &selection, &reader, &reader.repair(&app, redrive).await?)
}

pub(super) async fn discard(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(target): Query<Target>,
) -> Result<Done, Failure> {
    let reader = readers.of(&app, &target.queue)?;
    let selection = target.select(&reader, &change)?;
    let consequence =
        format!("This cannot be undone. Other dead letters of {} stay.", reader.queue);
    change.confirm(format!("Discard {}?", selection.description), consequence, "Discard")?;
    let filter = selection.filter();
    let discard = |letters: DeadLetters| async move { letters.discard(&filter).await };
    conclude("Discarded", &selection, &reader, &reader.repair(&app, discard).await?)
}

pub(super) async fn edit(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(address): Query<Address>,
    Form(Edit { body, merge }): Form<Edit>,
) -> Result<Done, Failure> {
    let (reader, fingerprint) = (readers.of(&app, &address.queue)?, address.letter.parse()?);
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
    let redrive = |letters: DeadLetters| async move {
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

fn conclude(
    verb: &str,
    selection: &Selection,
    reader: &Reader,
    report: &DeadLetterReport,
) -> Result<Done, Failure> {
    let (done, Selection { description, .. }) = (report.done + report.draining, selection);
    let queue = &reader.queue;
    if done == selection.fingerprints.len() as u64 {
        let order =
            if report.draining > 0 { ". Blocked keys are being drained in order" } else { "" };
        let next = link("/dead-letters", &[("queue", queue)]);
        return Ok(Done::new(format!("{verb} {description} in {queue}{order}"), next));
    }
    let start = format!("{verb} {done} of {} in {queue}", selection.fingerprints.len());
    Err(match &report.failure {
        Some(error) => Failure::unavailable(format!("{start}. {} stay: {error}", report.failed)),
        None if report.coverage.is_complete() => {
            Failure::not_found(format!("{start}. The rest had been redriven or discarded already."))
        }
        None => Failure::unavailable(format!("{start}: {}.", report.coverage)),
    })
}

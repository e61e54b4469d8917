//! Redrives and discards dead letters.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Query, State},
    http::StatusCode,
};
use postrider_patterns::{
    DeadLetters,
    dead_letters::{DeadLetterFilter, DeadLetterReport, RedriveOptions},
};

use super::{
    reader::{Reader, Readers},
    target::{Selection, Target},
};
use crate::{
    app::App,
    change::{Change, Done},
    format::link,
    page::Failure,
    questions::agreed,
};

/// RabbitMQ takes held dead letters back after 30 minutes.
const MAX_REDRIVE_SECONDS: u64 = 20 * 60;

impl Selection {
    fn filter(&self) -> DeadLetterFilter {
        DeadLetterFilter::all().once_each(self.fingerprints.iter().copied())
    }

    const fn count(&self) -> u64 {
        self.fingerprints.len() as u64
    }
}

fn list_of(reader: &Reader) -> String {
    link("/dead-letters", &[("queue", &reader.queue)])
}

pub(super) async fn redrive(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(target): Query<Target>,
) -> Result<Done, Failure> {
    let reader = readers.of(&app, &target.queue, &target.text)?;
    let mut options = RedriveOptions::default();
    options.per_second = change.number("rate")?;
    if target.letter.is_some() {
        let selection = target.select(&app, &reader, &change).await?;
        let report =
            send(&app, &change, &reader, &selection, &selection.filter(), &options).await?;
        return conclude("Redrove", &selection, &reader, &report);
    }
    let propose = async {
        let selection = target.select(&app, &reader, &change).await?;
        let max = options.per_second.map(|rate| u64::from(rate) * MAX_REDRIVE_SECONDS);
        if let Some(max) = max.filter(|max| *max < selection.count()) {
            return Err(Failure::invalid(format!(
                "A redrive may take 20 minutes. Raise the rate, or redrive the first {max}."
            )));
        }
        let others = match selection.blocks_keys {
            true => "So are all other dead letters of the keys that they block, in order.",
            false => "Dead letters that have arrived since stay.",
        };
        let rate = options.per_second.map(|rate| format!(", {rate} a second")).unwrap_or_default();
        let consequence = format!("They are handled again from {}{rate}. {others}", reader.queue);
        Ok(selection.propose("Redrive", &consequence))
    };
    let selection = agreed(&app, &change, propose).await?;

    let busy = || {
        Failure::new(
            StatusCode::CONFLICT,
            "Nothing was changed",
            "Another redrive of this queue is running.",
        )
    };
    let redrive = reader.activity.begin(selection.count(), app.stop_token()).ok_or_else(busy)?;
    change.progress.get_or_init(|| list_of(&reader));
    let stop = redrive.stop.clone();
    // After a stop, the rest is still read, so that it keeps its order.
    let filter = selection.filter().matching(move |_| redrive.take());
    let result =
        send(&app, &change, &reader, &selection, &filter, &options).await.and_then(|report| {
            if !stop.is_cancelled() || report.failure.is_some() {
                return conclude("Redrove", &selection, &reader, &report);
            }
            let (done, Selection { description, .. }) = (report.done + report.draining, &selection);
            Ok(Done::new(
                format!("Stopped after redriving {done} of {description} in {}", reader.queue),
                list_of(&reader),
            ))
        });
    let outcome = result.as_ref().map_or_else(|failure| &failure.text, |done| &done.message);
    reader.activity.redrives().last = Some((app.now(), outcome.clone()));
    result
}

async fn send(
    app: &App,
    change: &Change,
    reader: &Arc<Reader>,
    selection: &Selection,
    filter: &DeadLetterFilter,
    options: &RedriveOptions,
) -> Result<DeadLetterReport, Failure> {
    apply(app, reader, selection, |letters| async move {
        change.changed.watch(letters).redrive(filter, options.clone()).await
    })
    .await
}

/// A pass reads as many dead letters as the queue had at its start. New ones with a higher priority can take the places of
/// selected ones, so it is repeated while it finds some.
async fn apply<F: Future<Output = postrider_core::Result<DeadLetterReport>>>(
    app: &App,
    reader: &Arc<Reader>,
    selection: &Selection,
    pass: impl Fn(DeadLetters) -> F,
) -> Result<DeadLetterReport, Failure> {
    let (mut done, mut draining) = (0, 0);
    loop {
        let mut report = reader.repair(app, &pass).await?;
        let may_have_missed =
            report.done + report.draining > 0 && report.skipped > 0 && report.failure.is_none();
        (done, draining) = (done + report.done, draining + report.draining);
        if done + draining >= selection.count() || !may_have_missed {
            (report.done, report.draining) = (done, draining);
            return Ok(report);
        }
    }
}

pub(super) async fn stop(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    _: Change,
    Query(target): Query<Target>,
) -> Result<Done, Failure> {
    let reader = readers.of(&app, &target.queue, "")?;
    let running = reader.activity.redrives().running.upgrade();
    running.ok_or_else(|| Failure::too_late("The redrive has ended."))?.stop.cancel();
    Ok(Done::new(format!("Asked the redrive in {} to stop", reader.queue), list_of(&reader)))
}

pub(super) async fn discard(
    State(app): State<App>,
    Extension(readers): Extension<Arc<Readers>>,
    change: Change,
    Query(target): Query<Target>,
) -> Result<Done, Failure> {
    let reader = readers.of(&app, &target.queue, &target.text)?;
    let consequence = format!(
        "This cannot be undone, and also deletes the originals of earlier edits. Other dead letters of {} stay.",
        reader.queue
    );
    let propose =
        async { Ok(target.select(&app, &reader, &change).await?.propose("Discard", &consequence)) };
    let selection = agreed(&app, &change, propose).await?;
    let filter = &selection.filter();
    let changed = &change.changed;
    let discard =
        |letters: DeadLetters| async move { changed.watch(letters).discard(filter).await };
    conclude("Discarded", &selection, &reader, &apply(&app, &reader, &selection, discard).await?)
}

pub(super) fn conclude(
    verb: &str,
    selection: &Selection,
    reader: &Reader,
    report: &DeadLetterReport,
) -> Result<Done, Failure> {
    let (done, Selection { description, .. }) = (report.done + report.draining, selection);
    let queue = &reader.queue;
    if done == selection.count() {
        let order =
            if report.draining > 0 { ". Blocked keys are being drained in order" } else { "" };
        return Ok(Done::new(format!("{verb} {description} in {queue}{order}"), list_of(reader)));
    }
    let start = format!("{verb} {done} of {} in {queue}", selection.count());
    let gone = format!("{start}. The rest had been redriven or discarded already.");
    match &report.failure {
        Some(error) => {
            Err(Failure::unavailable(format!("{start}. {} stay: {error}", report.failed)))
        }
        None if !report.coverage.is_complete() => {
            Err(Failure::unavailable(format!("{start}: {}.", report.coverage)))
        }
        None if done == 0 => Err(Failure::not_found(gone)),
        None => Ok(Done::new(gone, list_of(reader))),
    }
}

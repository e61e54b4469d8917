//! The commands `redrive` and `discard`.

use clap::Args;
use indicatif::ProgressBar;
use postrider::{
    DeadLetters,
    dead_letters::{
        DeadLetterFilter, DeadLetterReport, DeadMessage, Fingerprint, Found, RedriveOptions,
    },
    operations::Proposal,
};

use super::{filter::Filter, inspect::one_of};
use crate::{
    Result,
    operate::{
        abbreviations::{AbbreviationOption, suggest},
        consent::{Consent, counted},
    },
};

#[derive(Args)]
pub(super) struct Selection {
    /// Queue in which the messages failed
    pub(super) queue: String,
    /// Whole IDs of the messages
    #[arg(required_unless_present_any = ["all", "first"])]
    ids: Vec<String>,
    /// All dead letters of the queue, or those that the other options select
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    /// As --all, but only this many, in the order of the queue
    #[arg(long, value_name = "NUMBER", conflicts_with = "ids", value_parser = clap::value_parser!(u64).range(1..))]
    first: Option<u64>,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    abbreviations: AbbreviationOption,
    #[command(flatten)]
    pub(super) consent: Consent,
}

/// How many dead letters a command has found beforehand, and how many of its IDs it has not.
#[derive(Clone, Copy)]
struct Expected {
    found: u64,
    missing: u64,
}

/// The IDs and fingerprints of dead letters.
type Letters = Vec<(String, Fingerprint)>;

impl Selection {
    pub(super) fn only_id(&self) -> Option<&str> {
        if let [id] = &self.ids[..] { Some(id) } else { None }
    }

    /// Fails if different dead letters have the ID.
    pub(super) async fn resolve_one(self, letters: &DeadLetters) -> Result<DeadMessage> {
        let id = self.only_id().ok_or("--body and --merge need exactly one ID")?.to_owned();
        let found = letters.find(&self.filter.build(), &[&id]).await?.pop().flatten();
        let (dead, others) = one_of(found, letters, &id)?;
        check_whole_id(self.abbreviations, &id, &dead)?;
        others.map_or(Ok(dead), |others| Err(others.into()))
    }

    const fn is_search(&self) -> bool {
        self.all || self.first.is_some()
    }

    fn into_filter(self) -> DeadLetterFilter {
        self.first.into_iter().fold(self.filter.build(), DeadLetterFilter::first)
    }

    /// Resolves all IDs before anything changes. Also returns how many are missing.
    async fn resolve(self, letters: &DeadLetters) -> Result<(Letters, u64)> {
        if self.is_search() {
            let (first, filter, mut found) = (self.first, self.into_filter(), Vec::new());
            let visit = |dead: &DeadMessage| {
                found.extend(filter.matches(dead).then(|| (dead.id(), dead.fingerprint())));
                first == Some(found.len() as u64)
            };
            let coverage = letters.search_until(visit).await?;
            if !coverage.is_complete() {
                let advice = "To change those that can be read without a count, add --yes";
                return Err(format!("nothing was changed: {coverage}. {advice}").into());
            }
            return Ok((found, 0));
        }
        let filter = self.filter.build();
        let ids: Vec<&str> = self.ids.iter().map(String::as_str).collect();
        let results = letters.find(&filter, &ids).await?;
        for (id, found) in ids.iter().zip(&results) {
            if let Some(found) = found {
                check_whole_id(self.abbreviations, id, &found.first)?;
            }
        }
        let missing = results.iter().filter(|found| found.is_none()).count() as u64;
        let mut found = Letters::new();
        for Found { first, mut fingerprints, .. } in results.into_iter().flatten() {
            // Two arguments can name the same dead letter.
            fingerprints.retain(|own| found.iter().all(|(_, other)| other != own));
            found.extend(fingerprints.into_iter().map(|own| (first.id(), own)));
        }
        Ok((found, missing))
    }
}

fn once_each((found, missing): &(Letters, u64)) -> (DeadLetterFilter, Option<Expected>) {
    let expected = Expected { found: found.len() as u64, missing: *missing };
    (DeadLetterFilter::all().once_each(found.iter().map(|(_, it)| *it)), Some(expected))
}

fn check_whole_id(option: AbbreviationOption, id: &str, found: &DeadMessage) -> Result<()> {
    if option.abbreviated || found.has_id(id) {
        return Ok(());
    }
    Err(format!("there is no dead letter with the ID '{id}'; {}", suggest([found.id()])).into())
}

pub(super) async fn redrive(
    letters: &DeadLetters,
    selection: Selection,
    options: RedriveOptions,
) -> Result<String> {
    let (filter, expected) = match selection.is_search() {
        true => (selection.into_filter(), None),
        false => once_each(&selection.resolve(letters).await?),
    };
    describe(&letters.redrive(&filter, options).await?, "redriven", expected)
}

pub(super) async fn discard(
    letters: &DeadLetters,
    selection: Selection,
    bar: &ProgressBar,
) -> Result<String> {
    let (verb, consent) = (format!("discard from '{}'", letters.queue()), selection.consent);
    // Without a question, one pass is enough.
    let (filter, expected) = if selection.is_search() && consent.is_given() {
        (selection.into_filter(), None)
    } else {
        let found = selection.resolve(letters).await?;
        let proposal = Proposal::listing(found.0.iter().map(|(id, _)| id)).of(once_each(&found));
        let question = format!(
            "{}. They are deleted for good, with the originals of their edits",
            counted(&verb, &proposal)
        );
        bar.suspend(|| consent.confirm(&question, proposal))?
    };
    describe(&letters.discard(&filter).await?, "discarded", expected)
}

/// Sends one copy, although a repeated edit may have kept an original twice.
pub(super) async fn redrive_one(
    letters: &DeadLetters,
    selection: Selection,
    options: RedriveOptions,
) -> Result<String> {
    let fingerprint = selection.resolve_one(letters).await?.fingerprint();
    let filter = DeadLetterFilter::all().once_each([fingerprint]);
    describe_one(&letters.redrive(&filter, options).await?)
}

pub(super) fn describe_one(report: &DeadLetterReport) -> Result<String> {
    describe(report, "redriven", Some(Expected { found: 1, missing: 0 }))
}

fn describe(report: &DeadLetterReport, verb: &str, expected: Option<Expected>) -> Result<String> {
    let DeadLetterReport { done, draining, failed, failure, coverage, .. } = report;
    let mut text = format!("{done} {verb}");
    if *draining > 0 {
        text += &format!(", {draining} are handled in order by their subscription");
    }
    if let Some(failure) = failure {
        return Err(format!("{text}, {failed} failed and stay: {failure}").into());
    }
    let vanished = expected.map(|expected| expected.found.saturating_sub(done + draining));
    if vanished != Some(0) && !coverage.is_complete() {
        return Err(format!("{text}, but {coverage}").into());
    }
    let missing = vanished.unwrap_or(0) + expected.map_or(0, |expected| expected.missing);
    if missing > 0 {
        let advice = "list the dead letters with `postrider dead-letters list`";
        return Err(format!("{text}, {missing} not found; {advice}").into());
    }
    Ok(text + "\n")
}

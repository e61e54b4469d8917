//! Reads from a request which dead letters it means.

use std::{collections::HashMap, mem::take, sync::Arc};

use axum::http::StatusCode;
use postrider_patterns::{
    DeadLetters, DeadMessage, dead_letters::Fingerprint, operations::Proposal,
};
use serde::Deserialize;

use super::{index::PAGE, letter, reader::Reader};
use crate::{
    app::App,
    change::{Change, Question},
    format::plural,
    page::Failure,
};

/// One dead letter, a group, or else those in the fields `selected` of the form.
#[derive(Deserialize)]
pub(super) struct Target {
    pub(super) queue: String,
    #[serde(default)]
    pub(super) text: String,
    pub(super) letter: Option<String>,
    #[serde(default)]
    group: String,
    /// The size that the group had on its page.
    shown: Option<usize>,
}

/// The dead letters that a change affects.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) fingerprints: Vec<Fingerprint>,
    pub(super) description: String,
    pub(super) blocks_keys: bool,
    pub(super) ids: Vec<String>,
    /// What distinguishes a group from others with the same code.
    pub(super) facts: Vec<(&'static str, String)>,
}

impl Selection {
    pub(super) fn propose(mut self, verb: &str, consequence: &str) -> (Question, Proposal<Self>) {
        let mut question =
            Question::new(&format!("{verb} {}?", self.description), consequence, verb);
        question.facts = take(&mut self.facts);
        (question, Proposal::listing(take(&mut self.ids)).of(self))
    }
}

impl Target {
    pub(super) async fn select(
        &self,
        app: &App,
        reader: &Arc<Reader>,
        change: &Change,
    ) -> Result<Selection, Failure> {
        if self.letter.is_some() || self.group.is_empty() {
            let letters = self.letter.as_deref().into_iter().chain(change.fields("selected"));
            let fingerprints = letters.map(str::parse).collect::<Result<_, _>>()?;
            return chosen(app, reader, fingerprints).await;
        }
        let first = change.number("first")?.map(|count| count as usize);
        let max = first.into_iter().chain(self.shown).min().unwrap_or(usize::MAX);
        let search = reader.last();
        let (cause, group) =
            search.as_ref().and_then(|it| it.index.group(&self.group)).ok_or_else(|| {
                let text = "The queue has changed since this group was shown. Choose it again.";
                Failure::new(StatusCode::CONFLICT, "Nothing was changed", text)
            })?;
        let letters = &group.letters[..group.letters.len().min(max)];
        let count = letters.len() as u64;
        let which = if count < group.count { "the first " } else { "" };
        let text = if reader.text.is_empty() {
            String::new()
        } else {
            format!(" and “{}”", reader.text)
        };
        let facts = [("Type", &cause.message_type), ("Error", &cause.error)];
        let facts = facts.into_iter().filter(|(_, text)| !text.is_empty());
        Ok(Selection {
            fingerprints: letters.iter().map(|it| it.fingerprint).collect(),
            description: format!(
                "{which}{} with {}{text}",
                plural(count, "dead letter"),
                cause.reason
            ),
            blocks_keys: group.blocks_keys,
            ids: letters.iter().map(|it| it.id.clone()).collect(),
            facts: facts.map(|(label, text)| (label, text.clone())).collect(),
        })
    }
}

async fn chosen(
    app: &App,
    reader: &Arc<Reader>,
    mut fingerprints: Vec<Fingerprint>,
) -> Result<Selection, Failure> {
    if !(1..=PAGE).contains(&fingerprints.len()) {
        return Err(Failure::invalid(format!("Select 1 to {PAGE} dead letters.")));
    }
    let found = identify(app, reader, &fingerprints).await?;
    fingerprints.retain(|it| found.contains_key(it));
    let ids: Vec<_> = fingerprints.iter().map(|it| found[it].0.clone()).collect();
    let description = match &ids[..] {
        [] => return Err(letter::gone()),
        [id] => format!("the dead letter {id}"),
        ids => format!("{} dead letters ({})", ids.len(), ids.join(", ")),
    };
    let blocks_keys = found.values().any(|(_, blocks_key)| *blocks_key);
    Ok(Selection { fingerprints, description, blocks_keys, ids, facts: Vec::new() })
}

/// Returns the ID of each dead letter, and whether it may block a key. It reads the queue unless the last search has all of them.
async fn identify(
    app: &App,
    reader: &Arc<Reader>,
    fingerprints: &[Fingerprint],
) -> Result<HashMap<Fingerprint, (String, bool)>, Failure> {
    let search = reader.last();
    let known = fingerprints.iter().map(|fingerprint| {
        let (group, letter) = search.as_ref()?.index.find(*fingerprint)?;
        Some((*fingerprint, (letter.id.clone(), group.blocks_keys)))
    });
    if let Some(known) = known.collect() {
        return Ok(known);
    }
    let read = |letters: DeadLetters| async move {
        let mut found = HashMap::new();
        let add = |dead: &DeadMessage| {
            if fingerprints.contains(&dead.fingerprint()) {
                found.insert(dead.fingerprint(), (dead.id(), dead.blocks_key()));
            }
            fingerprints.iter().all(|it| found.contains_key(it))
        };
        let coverage = letters.search_until(add).await?;
        Ok((found, coverage))
    };
    match reader.repair(app, read).await? {
        (found, coverage) if found.len() < fingerprints.len() && !coverage.is_complete() => {
            Err(Failure::unavailable(format!("Not found yet: {coverage}.")))
        }
        (found, _) => Ok(found),
    }
}

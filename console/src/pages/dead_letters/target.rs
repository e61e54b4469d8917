//! Reads from a request which dead letters it means.

use std::sync::Arc;

use axum::http::StatusCode;
use postrider_patterns::dead_letters::Fingerprint;
use serde::Deserialize;

use super::{
    index::PAGE,
    reader::{Reader, Search, Selection},
};
use crate::{change::Change, format::plural, page::Failure};

/// One dead letter, a group, or else those in the fields `selected` of the form.
#[derive(Deserialize)]
pub(super) struct Target {
    pub(super) queue: String,
    #[serde(default)]
    pub(super) text: String,
    pub(super) letter: Option<String>,
    #[serde(default)]
    group: String,
    /// The ID of the search that showed the group, and the size that the group had.
    #[serde(default)]
    search: String,
    shown: Option<usize>,
}

impl Target {
    pub(super) fn select(
        &self,
        reader: &Reader,
        change: &Change,
    ) -> Result<Arc<Selection>, Failure> {
        if self.letter.is_some() || self.group.is_empty() {
            let letters = self.letter.as_deref().into_iter().chain(change.fields("selected"));
            return chosen(reader, letters.map(str::parse).collect::<Result<_, _>>()?)
                .map(Arc::new);
        }
        let first = change.number("first")?.map(|count| count as usize);
        let max = first.into_iter().chain(self.shown).min().unwrap_or(usize::MAX);
        // A confirmation must not extend to the dead letters of a later search.
        let is_confirmed = change.fields("confirmed").next().is_some();
        let select = |search: &Search| {
            let (cause, group) = search.index.group(&self.group)?;
            let fingerprints: Vec<_> =
                group.letters.iter().take(max).map(|it| it.fingerprint).collect();
            let count = fingerprints.len() as u64;
            let which = if count < group.count { "the first " } else { "" };
            let text = if reader.text.is_empty() {
                String::new()
            } else {
                format!(" and “{}”", reader.text)
            };
            (search.id == self.search || !is_confirmed).then(|| Selection {
                fingerprints,
                description: format!(
                    "{which}{} with {}{text}",
                    plural(count, "dead letter"),
                    cause.reason
                ),
                blocks_keys: group.blocks_keys,
            })
        };
        reader.selection(format!("{} {} {max}", self.search, self.group), select).ok_or_else(|| {
            let text = "The queue has changed since this group was shown. Choose it again.";
            Failure::new(StatusCode::CONFLICT, "Nothing was changed", text)
        })
    }
}

fn chosen(reader: &Reader, fingerprints: Vec<Fingerprint>) -> Result<Selection, Failure> {
    if !(1..=PAGE).contains(&fingerprints.len()) {
        return Err(Failure::invalid(format!("Select 1 to {PAGE} dead letters.")));
    }
    let search = reader.last();
    let found: Vec<_> = fingerprints
        .iter()
        .map(|it| (it, search.as_ref().and_then(|search| search.index.find(*it))))
        .collect();
    let ids = found
        .iter()
        .map(|(own, found)| found.map_or_else(|| own.to_string(), |(_, letter)| letter.id.clone()));
    let description = match &ids.collect::<Vec<_>>()[..] {
        [id] => format!("the dead letter {id}"),
        ids => format!("{} dead letters ({})", ids.len(), ids.join(", ")),
    };
    let blocks_keys =
        found.iter().any(|(_, found)| found.is_some_and(|(group, _)| group.blocks_keys));
    Ok(Selection { fingerprints, description, blocks_keys })
}

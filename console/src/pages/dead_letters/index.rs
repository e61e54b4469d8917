//! What one search has found in a queue, in bounded memory.

use std::{collections::HashMap, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{Address, Envelope};
use postrider_patterns::dead_letters::{Cause, DeadMessage, Fingerprint};

use crate::format::{plural, short};

pub(super) const PAGE: usize = 50;

const MAX_GROUPS: usize = 500;

/// Beyond this number, only the first page of each group is listed.
const MAX_SUMMARIES: usize = 25_000;
const MAX_SUMMARIES_WITH_TEXT: usize = 2_000;

/// A larger body has a preview only in a search for a text, which converts it anyway.
const MAX_PREVIEWED_BYTES: usize = 256 * 1024;

const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

#[derive(Default)]
pub(super) struct Index {
    /// Only dead letters with this text are listed.
    text: String,
    pub(super) groups: HashMap<Cause, Group>,
    /// Dead letters that found no room for their group.
    pub(super) ungrouped: u64,
    /// Whole messages of the first pages. Others need another search.
    pub(super) messages: HashMap<Fingerprint, DeadMessage>,
    summaries: usize,
    message_bytes: usize,
}

#[derive(Default)]
pub(super) struct Group {
    pub(super) id: String,
    pub(super) count: u64,
    pub(super) latest: Option<DateTime<Utc>>,
    pub(super) blocks_keys: bool,
    pub(super) letters: Vec<Summary>,
}

pub(super) struct Summary {
    pub(super) fingerprint: Fingerprint,
    pub(super) id: String,
    pub(super) time: Option<DateTime<Utc>>,
    pub(super) error: String,
    pub(super) preview: Box<str>,
}

impl Index {
    pub(super) fn new(text: &str) -> Self {
        Self { text: text.to_owned(), ..Self::default() }
    }

    pub(super) fn matches(&self) -> u64 {
        self.ungrouped + self.groups.values().map(|group| group.count).sum::<u64>()
    }

    /// Keeps the whole message of `wanted`, whatever its size.
    pub(super) fn add(&mut self, dead: &DeadMessage, wanted: Option<Fingerprint>) {
        let has_text = !self.text.is_empty();
        if has_text && !dead.contains(&self.text) {
            return;
        }
        let (cause, fingerprint) = (dead.cause(), dead.fingerprint());
        if wanted == Some(fingerprint) {
            self.messages.insert(fingerprint, detached(dead));
        }
        if self.groups.len() >= MAX_GROUPS && !self.groups.contains_key(&cause) {
            self.ungrouped += 1;
            return;
        }
        let new = |cause: &Cause| Group { id: cause.id(), ..Group::default() };
        let (group, time) =
            (self.groups.entry(cause).or_insert_with_key(new), dead.dead_lettered_at());
        group.count += 1;
        group.latest = group.latest.max(time);
        group.blocks_keys |= dead.blocks_key();
        let is_on_first_page = group.letters.len() < PAGE;
        if is_on_first_page
            || self.summaries < if has_text { MAX_SUMMARIES_WITH_TEXT } else { MAX_SUMMARIES }
        {
            let preview = match dead.message().body.len() {
                bytes if bytes > MAX_PREVIEWED_BYTES && !has_text => plural(bytes as u64, "byte"),
                _ => dead.preview(&self.text),
            };
            let error = short(dead.error().unwrap_or_default(), 120);
            group.letters.push(Summary {
                fingerprint,
                id: short(&dead.id(), 80),
                time,
                error,
                preview: preview.into(),
            });
            self.summaries += 1;
        }
        if is_on_first_page && self.message_bytes + size(dead) <= MAX_MESSAGE_BYTES {
            self.message_bytes += size(dead);
            self.messages.insert(fingerprint, detached(dead));
        }
    }

    pub(super) fn group(&self, id: &str) -> Option<(&Cause, &Group)> {
        self.groups.iter().find(|(_, group)| group.id == id)
    }

    pub(super) fn find(&self, fingerprint: Fingerprint) -> Option<(&Group, &Summary)> {
        let mut groups = self.groups.values();
        groups.find_map(|group| {
            Some((group, group.letters.iter().find(|it| it.fingerprint == fingerprint)?))
        })
    }

    /// Whether each dead letter has a summary.
    pub(super) fn lists_all(&self) -> bool {
        self.ungrouped == 0 && self.groups.values().all(|it| it.letters.len() as u64 == it.count)
    }
}

fn size(dead: &DeadMessage) -> usize {
    let headers = dead.readable_headers().map(|(name, value)| name.len() + value.len() + 100);
    dead.message().body.len() + headers.sum::<usize>() + 1_000
}

/// A received body can share the much larger buffer of its connection.
fn detached(dead: &DeadMessage) -> DeadMessage {
    let mut message = dead.message().clone();
    message.body = message.body.to_vec().into();
    DeadMessage::new(Arc::new(Envelope::new(Address::queue(""), message)))
}

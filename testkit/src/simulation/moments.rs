//! The moments at which a crash separates an effect from its record, and the kills that are aimed at them.
//!
//! A random kill rarely meets such a moment, because it lasts for a millisecond. So a run numbers the different moments in the
//! order in which they first occur, and an aimed kill waits for one number.

use std::collections::HashMap;

use postrider_core::Envelope;
use postrider_patterns::{Changes, Codec, store::ItemChange};
use serde::Deserialize;

use super::{link::Trap, sagas::Turn};

const TASK: &str = "postrider.task";

/// Postrider's own kinds of items from before they had a prefix.
const OWN_KINDS: [&str; 7] = [
    "saga",
    "finished_saga",
    "idempotency_key",
    "outbox_relay",
    "projection",
    "snapshot",
    "unpublished_message",
];

#[derive(Debug, Default)]
pub(super) struct Moments {
    /// The number of each moment.
    numbers: HashMap<String, usize>,
    /// The function of each saga, by the name of its journal. Only some turns show it.
    functions: HashMap<String, String>,
    /// With the numbers of their moments.
    pub(super) traps: Vec<(usize, Trap)>,
}

impl Moments {
    /// Names the work whose end a commit records, if there is any.
    pub(super) fn of_record(&mut self, changes: &Changes) -> Option<String> {
        #[derive(Deserialize)]
        struct Typed {
            r#type: String,
            status: String,
        }

        let of_item = |item: &ItemChange| {
            let data = item.data.as_ref()?;
            if item.kind == TASK {
                let task =
                    Codec::decode::<Typed>(Some(Codec::MessagePack.content_type()), data).ok()?;
                return (task.status == "done")
                    .then(|| format!("the end of a task '{}'", task.r#type));
            }
            (item.kind == "idempotency_key").then(|| "the key of a message".to_owned())
        };
        let turn = Turn::all_in(changes).find_map(|turn| {
            let function = self.functions.entry(turn.journal.to_owned());
            turn.moment(function.or_insert_with(|| turn.function().to_owned()))
        });
        turn.or_else(|| of_changes(changes)).or_else(|| changes.items.iter().find_map(of_item))
    }

    /// Returns the trap that springs now.
    pub(super) fn reach(&mut self, moment: String) -> Option<Trap> {
        let next = self.numbers.len();
        let number = *self.numbers.entry(moment).or_insert(next);
        self.traps.retain(|(_, trap)| !trap.sprung.is_closed());
        let index = self.traps.iter().position(|(own, _)| *own == number)?;
        if let Some(skips) = self.traps[index].1.skips.checked_sub(1) {
            self.traps[index].1.skips = skips;
            return None;
        }
        Some(self.traps.remove(index).1)
    }
}

pub(super) fn is_of_user(item: &ItemChange) -> bool {
    !item.kind.starts_with("postrider.") && !OWN_KINDS.contains(&&*item.kind)
}

/// Names the user's changes in a commit, if it has any.
pub(super) fn of_changes(changes: &Changes) -> Option<String> {
    let kinds = changes.items.iter().filter(|it| is_of_user(it)).map(|it| &*it.kind);
    let kind = kinds.chain(changes.events.iter().map(|it| &*it.event_type)).next()?;
    Some(format!("'{kind}'"))
}

/// Names a message of the user.
pub(super) fn of_message(envelope: &Envelope) -> Option<&str> {
    let name = envelope.message.message_type.as_deref()?;
    let is_own =
        name.starts_with("postrider") || envelope.address.to_string().contains("postrider");
    (!is_own).then_some(name)
}

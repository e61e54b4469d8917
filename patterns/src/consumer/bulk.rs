//! Gives IDs to many tasks or events that are sent at once, and finds those that an earlier run of their handler has sent.

use serde::Serialize;
use uuid::Uuid;

use super::{Context, Outgoing};
use crate::{error::PublishError, message::MessageId};

/// A larger list has a mark for each group of messages.
const MAX_MARKS: usize = 100;

pub(crate) struct Bulk<'a> {
    cause: Option<&'a Context>,
    ids: Vec<Uuid>,
    /// Empty unless the sends of the cause are tracked.
    outgoing: Vec<Outgoing>,
    /// The indexes of the messages that must be sent.
    pending: Vec<usize>,
}

impl<'a> Bulk<'a> {
    /// [Recall](Context::recall_sends) the sends of `cause` first.
    pub(crate) fn new(
        cause: Option<&'a Context>,
        contents: impl ExactSizeIterator<Item: Serialize>,
        new_id: impl Fn() -> Uuid,
    ) -> Self {
        let count = contents.len();
        let outgoing: Option<Vec<_>> = contents.map(|it| cause?.outgoing(&it)).collect();
        let Some((context, outgoing)) = cause.zip(outgoing) else {
            let ids = (0..count).map(|_| new_id()).collect();
            return Self { cause, ids, outgoing: Vec::new(), pending: (0..count).collect() };
        };
        let size = group_size(count);
        let is_sent: Vec<_> = outgoing.chunks(size).map(|it| context.has_sent(mark(it))).collect();
        let pending = (0..count).filter(|index| !is_sent[index / size]).collect();
        Self { cause, ids: outgoing.iter().map(Outgoing::id).collect(), outgoing, pending }
    }

    /// Returns the index and the ID of each message that must be sent.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (usize, Uuid)> + Send {
        self.pending.iter().map(|&index| (index, self.ids[index]))
    }

    /// `accepted` is the number of pending messages before the first one that may not be stored.
    pub(crate) fn end(
        mut self,
        accepted: usize,
        result: Result<(), PublishError>,
    ) -> Result<Vec<MessageId>, PublishError> {
        let count = self.ids.len();
        let stored = self.pending.get(accepted).copied().unwrap_or(count);
        if let Some(context) = self.cause {
            let size = group_size(count);
            let groups = if stored == count { count } else { stored / size };
            self.outgoing.chunks(size).take(groups).for_each(|it| context.set_sent(mark(it)));
        }
        // From the end, because only the last of equal messages can give its number back.
        while self.outgoing.len() > stored {
            self.outgoing.pop();
        }
        self.outgoing.into_iter().for_each(Outgoing::finish);
        let ids = self.ids.into_iter().map(MessageId::from).collect();
        match result {
            Ok(()) => Ok(ids),
            Err(error) => Err(error.after(stored, ids)),
        }
    }
}

fn group_size(count: usize) -> usize {
    count.div_ceil(MAX_MARKS).max(1)
}

fn mark(group: &[Outgoing]) -> u64 {
    group.iter().fold(0, |all, it| all ^ it.mark())
}

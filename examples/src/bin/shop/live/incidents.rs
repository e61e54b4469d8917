//! Lets some messages fail, so that the console has something to repair.

use std::{collections::HashMap, sync::Mutex};

use postrider::{Middleware, Next, prelude::*, reexports::async_trait::async_trait};

/// Counts the messages of each queue and type. A repair is a later message, so it usually succeeds.
#[derive(Debug, Default)]
pub(super) struct Incidents(Mutex<HashMap<String, u64>>);

impl Incidents {
    fn next(&self, context: &Context) -> Option<HandlerError> {
        let (queue, kind) = (context.queue(), context.message().message_type.as_deref()?);
        let mut counts = self.0.lock().ok()?;
        let number = *counts.entry(format!("{queue} {kind}")).and_modify(|n| *n += 1).or_insert(1);
        let is_mail = queue.contains("notification");
        Some(match kind {
            // Each undoes a saga.
            "charge" if number % 30 == 0 => {
                HandlerError::rejected("CARD_DECLINED", "the bank declined the card")
            }
            // A refused undo leaves its saga stuck.
            "release" if number % 50 == 2 => {
                HandlerError::rejected("STOCKTAKING", "the shelf is locked for stocktaking")
            }
            // Dead letters.
            _ if is_mail && number % 150 == 20 => {
                HandlerError::rejected("MAILBOX_FULL", "552 the mailbox is full")
            }
            "generate_report" if number % 40 == 4 => {
                HandlerError::invalid("the day has no exchange rate")
            }
            // Retries.
            _ if is_mail && number % 35 == 0 => {
                HandlerError::transient("the mail server did not respond")
            }
            "ship" if number % 45 == 0 => HandlerError::transient("the label printer is busy"),
            _ => return None,
        })
    }
}

#[async_trait]
impl Middleware for Incidents {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        match self.next(context) {
            Some(error) => Err(error),
            None => next.run(context).await,
        }
    }
}

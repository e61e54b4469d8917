//! Lets the status of a stored task follow its redrive, and a line go on after a discard.

use postrider_core::{Address, Envelope, Escaped, HeaderValue, Message, Publisher, PublisherExt};

use crate::message::{headers, status_queue};

pub(crate) const REDRIVE_NOTICE: &str = "postrider.task.redriven";
pub(crate) const DISCARD_NOTICE: &str = "postrider.task.discarded";

/// Returns the number of the next redrive, if the message is a stored task.
fn next_redrive(message: &Message) -> Option<i64> {
    message.headers.get(headers::STORED)?;
    let earlier = message.headers.get(headers::REDRIVES).and_then(HeaderValue::as_int);
    Some(earlier.unwrap_or(0).saturating_add(1))
}

/// The count distinguishes a late notice of the old failure from a new failure.
pub(super) fn count_redrive(copy: &mut Message) {
    if let Some(count) = next_redrive(copy) {
        copy.headers.set(headers::REDRIVES, count);
    }
}

/// Without the notice, the task counts as failed until a worker starts it.
pub(super) async fn announce_redrive(publisher: &dyn Publisher, queue: &str, dead: &Message) {
    if let Some(notice) = next_redrive(dead).and_then(|count| notice(REDRIVE_NOTICE, dead, count)) {
        announce(publisher, queue, notice).await;
    }
}

/// Returns the notice for the line that a dead letter may hold. Without it, the line waits until the task is cancelled.
pub(super) fn discard_notice(dead: &Message) -> Option<Message> {
    dead.headers.get(headers::LINE)?;
    notice(DISCARD_NOTICE, dead, next_redrive(dead)? - 1)
}

fn notice(kind: &'static str, dead: &Message, redrives: i64) -> Option<Message> {
    let mut notice = Message::new("")
        .with_type(kind)
        .with_correlation_id(dead.message_id.clone()?)
        .with_header(headers::REDRIVES, redrives);
    if let Some(generation) = dead.headers.get(headers::GENERATION) {
        notice.headers.set(headers::GENERATION, generation.clone());
    }
    Some(notice)
}

pub(super) async fn announce(publisher: &dyn Publisher, queue: &str, notice: Message) {
    let notice = Envelope::new(Address::queue(status_queue(queue)), notice);
    if let Err(error) = publisher.publish(notice).await {
        tracing::debug!(queue, error = %Escaped(&error), "notice of a stored task not sent");
    }
}

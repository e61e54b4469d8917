//! Lets the status of a stored task follow its redrive.

use postrider_core::{Address, Envelope, Escaped, HeaderValue, Message, Publisher, PublisherExt};

use crate::message::{headers, status_queue};

pub(crate) const REDRIVE_NOTICE: &str = "postrider.task.redriven";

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
    let Some((count, id)) = next_redrive(dead).zip(dead.message_id.clone()) else { return };
    let mut notice = Message::new("")
        .with_type(REDRIVE_NOTICE)
        .with_correlation_id(id)
        .with_header(headers::REDRIVES, count);
    if let Some(generation) = dead.headers.get(headers::GENERATION) {
        notice.headers.set(headers::GENERATION, generation.clone());
    }
    let notice = Envelope::new(Address::queue(status_queue(queue)), notice);
    if let Err(error) = publisher.publish(notice).await {
        tracing::debug!(queue, error = %Escaped(&error), "redrive of a stored task not announced");
    }
}

//! Closes the channel of a call that has timed out or was cancelled.
//!
//! Dropping the channel is not enough. lapin keeps it open if the late answer creates a consumer, and ends the connection
//! if its `channel.close` crosses a refusal of the broker.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU16, Ordering},
};

use lapin::{Channel, options::BasicQosOptions};
use postrider_amqp::ConnectionStatus;
use tokio::runtime::Handle;

/// On drop, closes the channel after the broker has answered.
pub(crate) struct PendingCall<'a> {
    /// `None` after the answer.
    pub(crate) channel: Option<&'a Channel>,
    pub(crate) status: &'a Arc<ConnectionStatus>,
    pub(crate) retired_channels: &'a Arc<Mutex<Vec<Channel>>>,
    pub(crate) failed_channels: &'a Arc<AtomicU16>,
}

impl PendingCall<'_> {
    pub(crate) fn answered(mut self) {
        self.channel.take();
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        let (Some(channel), Ok(runtime)) = (self.channel.cloned(), Handle::try_current()) else {
            return;
        };
        let (status, retired, failed) =
            (self.status.clone(), self.retired_channels.clone(), self.failed_channels.clone());
        runtime.spawn(async move {
            tokio::select! {
                biased;
                () = status.lost() => retired.lock().unwrap_or_else(PoisonError::into_inner).push(channel),
                closed = close_after_answer(&channel) => if closed.is_err() {
                    failed.fetch_add(1, Ordering::AcqRel);
                },
            }
        });
    }
}

async fn close_after_answer(channel: &Channel) -> lapin::Result<()> {
    // A channel answers in order, so any harmless call waits for the abandoned one.
    channel.basic_qos(1, BasicQosOptions::default()).await?;
    channel.close(200, "OK".into()).await
}

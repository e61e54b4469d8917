//! Keeps RabbitMQ from dropping the last settlements of a channel.
//!
//! If a quorum queue has yet to apply 32 commands of a channel, the channel keeps further settlements to itself. Closing it
//! drops those: acknowledged messages are delivered again, and returned ones count as failed. No method waits for them. But
//! the queue applies a new consumer after the earlier commands, and the channel has then passed on the rest.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use lapin::{
    Channel,
    options::{BasicConsumeOptions, BasicQosOptions},
    types::{FieldTable, ShortString},
};
use postrider_amqp::{Call, Connection};
use postrider_core::Result;
use tokio::time::sleep;

use super::{CANCEL_TIMEOUT, return_messages};
use crate::connection::Amqp091Connection;

/// Somewhat below the broker's `quorum_commands_soft_limit`.
const SAFE_COMMANDS: usize = 24;

/// More returned messages are not received again, although their order then changes.
const MAX_IN_ORDER: usize = 2_000;

/// The time that the queue gets instead where a consumer would add a failure to the messages that it returns.
const GRACE: Duration = Duration::from_millis(500);

/// The settlements that a channel has sent.
#[derive(Debug)]
pub(super) struct Backlog {
    is_quorum: bool,
    /// Whether a return that the broker drops does harm.
    protects_returns: bool,
    commands: AtomicUsize,
    returned: AtomicUsize,
    is_at_risk: AtomicBool,
}

impl Backlog {
    pub(super) fn new(is_quorum: bool, protects_returns: bool) -> Self {
        let (commands, returned, is_at_risk) = Default::default();
        Self { is_quorum, protects_returns, commands, returned, is_at_risk }
    }

    /// Counts acknowledgements or rejections.
    pub(super) fn add(&self, commands: usize) {
        if self.commands.fetch_add(commands, Relaxed) + commands > SAFE_COMMANDS {
            self.is_at_risk.store(self.is_quorum, Relaxed);
        }
    }

    /// Counts one command that returns these messages.
    pub(super) fn add_return(&self, messages: usize) {
        self.returned.fetch_add(messages, Relaxed);
        match self.protects_returns {
            true => self.add(1),
            false => drop(self.commands.fetch_add(1, Relaxed)),
        }
    }

    /// Call this after a cancellation, which passes on all settlements so far. The count of commands stays, because the channel
    /// may learn of their application only after it has answered.
    pub(super) fn clear(&self) {
        self.returned.store(0, Relaxed);
        self.is_at_risk.store(false, Relaxed);
    }

    /// Waits until closing `channel` loses no settlement. `is_active` is whether its consumer is not cancelled.
    pub(super) async fn apply(
        &self,
        connection: &Amqp091Connection,
        channel: &Channel,
        (queue, is_active): (ShortString, bool),
    ) -> Result<()> {
        if !self.is_at_risk.load(Relaxed) {
            return Ok(());
        }
        if !is_active && !connection.version().counts_failures_separately() {
            limit_prefetch(connection, channel, 1).await?;
            sleep(GRACE).await;
            return Ok(());
        }
        if !is_active {
            connection.consuming_wire().remove_handler(channel.id());
            // It takes the first returned messages, and puts them behind the others. Taking all keeps their order.
            let returned = self.returned.load(Relaxed);
            let prefetch = if (1..=MAX_IN_ORDER).contains(&returned) { returned as u16 } else { 1 };
            return consume_briefly(connection, channel, queue, prefetch).await;
        }
        // The broker may allow only one consumer on a channel.
        limit_prefetch(connection, channel, 1).await?;
        let call = Call { operation: "settle", deadline: connection.env.deadline(CANCEL_TIMEOUT) };
        let other = match connection.requests().take_spare() {
            Some(spare) => spare,
            None => connection.consuming_channel(call).await?,
        };
        let applied = consume_briefly(connection, &other, queue, 1).await;
        connection.close_channel(&other).await;
        applied
    }
}

/// Consumes `queue` for a moment. Its messages return in one command. The channel must have no handler.
async fn consume_briefly(
    connection: &Amqp091Connection,
    channel: &Channel,
    queue: ShortString,
    prefetch: u16,
) -> Result<()> {
    limit_prefetch(connection, channel, prefetch).await?;
    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    let consuming = channel.basic_consume(queue, "".into(), options, arguments);
    let handle = connection.requests().answer("settle", channel, consuming).await;
    let handle = handle.inspect_err(|_| connection.count_failed_channel())?;
    return_messages(connection, channel, &handle).await;
    Ok(())
}

/// Limits the next consumer. The answer also shows that the channel has read its earlier frames.
async fn limit_prefetch(
    connection: &Amqp091Connection,
    channel: &Channel,
    prefetch: u16,
) -> Result<()> {
    let limiting = channel.basic_qos(prefetch, BasicQosOptions::default());
    connection.requests().answer("settle", channel, limiting).await
}

//! Consumers on separate connections, after an internal error of the broker.
//!
//! If RabbitMQ fails to deliver a message, it may close the whole connection, each time the queue is consumed. This
//! would interrupt all consumers forever, and count failures for their messages. Each consumer therefore gets its own
//! connection until the shared one is lost for another reason. The affected consumer is reported as missing, and
//! receives one message at a time, so that no other message reaches the delivery limit.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Error, ErrorKind, Result,
    connection::{Backoff, STABLE_AFTER},
};
use tokio::time::sleep;

use crate::{
    Client, Connection, ConsumerState,
    consumer::missing_consumer,
    recovery::{attach, missing_queue},
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// Usually the message is dead-lettered earlier, at the default delivery limit of 20.
const FAILURES_BEFORE_BACKOFF: u32 = 25;

struct CloseOnDrop(Arc<dyn Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let connection = self.0.clone();
        tokio::spawn(async move { connection.close().await });
    }
}

/// Drop the future when the shared connection is lost.
///
/// # Errors
///
/// If the broker rejects the consumer but keeps the connection open.
pub(crate) async fn run_isolated(client: &Client, consumer: &Arc<ConsumerState>) -> Result<()> {
    let mut failures: u32 = 0;
    while consumer.is_detached() {
        consumer.set_isolated(true);
        let connection = client.connector().connect(1).await?;
        let _closing = CloseOnDrop(connection.clone());
        let attached = attach(&connection, client.call("consume"), consumer).await;
        if !connection.status().is_lost() {
            attached?;
            tokio::select! {
                biased;
                () = connection.status().lost() => {}
                () = connection.consumers_ended() => {}
                () = watch_stability(client, consumer) => {}
            }
        }
        consumer.detach();
        if !consumer.is_detached() {
            break;
        }
        failures += 1;
        let error = Error::new(ErrorKind::Unavailable, "consume", connection.status().cause());
        client.set_missing(&missing_consumer(consumer.queue()), &error);
        sleep(BACKOFF.after(failures.saturating_sub(FAILURES_BEFORE_BACKOFF))).await;
    }
    Ok(())
}

/// Reports the consumer as restored when it is stable. Never returns.
async fn watch_stability(client: &Client, consumer: &ConsumerState) {
    sleep(STABLE_AFTER).await;
    consumer.set_stable();
    client.clear_missing(&missing_consumer(consumer.queue()));
    client.clear_missing(&missing_queue(consumer.queue()));
    std::future::pending::<()>().await;
}

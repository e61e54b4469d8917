use std::{sync::Arc, time::Duration};

use postrider::{
    Transport,
    core::{
        Address, Consumer, ConsumerOptions, Delivery, Envelope, Message, PublisherOptions, Queue,
        Result, Topology,
    },
};
use tokio::time::{sleep, timeout};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Turns a hang into a failure. Shorter than the three minutes after which RabbitMQ dead-letters again.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(120 * SECOND, future).await.expect("a result in time")
}

pub(crate) async fn until(is_true: impl AsyncFn() -> bool) {
    soon(async {
        while !is_true().await {
            sleep(SECOND / 4).await;
        }
    })
    .await;
}

pub(crate) async fn consume(transport: &Arc<dyn Transport>, queue: Queue) -> Consumer {
    let name = queue.name.clone();
    transport.declare(&Topology::new().queue(queue)).await.unwrap();
    transport.consumer(&name, ConsumerOptions::default()).await.unwrap()
}

pub(crate) async fn next(consumer: &mut Consumer) -> Delivery {
    soon(consumer.recv()).await.unwrap().unwrap()
}

pub(crate) fn delayed(address: Address, delay: Duration) -> Envelope {
    Envelope::new(address, Message::new("body")).after(delay)
}

pub(crate) async fn publish(
    transport: &Arc<dyn Transport>,
    envelopes: Vec<Envelope>,
) -> Result<()> {
    let publisher = transport.publisher(PublisherOptions::default()).await?;
    for confirm in publisher.send_batch(envelopes).await? {
        confirm.await.into_result()?;
    }
    Ok(())
}

//! Takes work from Kafka, and produces events to it.

use postrider::{ErrorKind, PublishError, prelude::*};
use rdkafka::{
    ClientConfig, Message,
    consumer::{Consumer, StreamConsumer},
    message::BorrowedMessage,
    producer::{FutureProducer, FutureRecord},
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
pub struct Order {
    pub number: u64,
}

/// Its handler fails, so the record becomes a dead letter.
#[derive(Serialize, Deserialize, Task)]
#[task("bad_record", stored)]
pub struct BadRecord(pub Vec<u8>);

#[derive(Clone, Serialize, Deserialize, Event)]
#[event("order.shipped", key = number)]
pub struct Shipped {
    pub number: u64,
}

pub async fn consume(post: Postrider, mut config: ClientConfig) -> anyhow::Result<()> {
    config.set("enable.auto.offset.store", "false").set("auto.offset.reset", "earliest");
    let consumer: StreamConsumer = config.create()?;
    consumer.subscribe(&["orders"])?;
    loop {
        let record = consumer.recv().await?;
        start(&post, &record).await?;
        // Only now may Kafka's next commit include the record.
        consumer.store_offset_from_message(&record)?;
    }
}

async fn start(post: &Postrider, record: &BorrowedMessage<'_>) -> anyhow::Result<()> {
    // A topic that is created again repeats its offsets, but not their times.
    let time = record.timestamp().to_millis().unwrap_or_default();
    let id = format!("{}/{}/{}/{time}", record.topic(), record.partition(), record.offset());
    let bytes = record.payload().unwrap_or_default();
    if let Ok(order) = serde_json::from_slice::<Order>(bytes) {
        post.saga(id).start(&order).await?;
        return Ok(());
    }
    match post.submit_with(&BadRecord(bytes.into()), SubmitOptions::default().with_id(id)).await {
        Err(PublishError::Transport(error)) if error.kind() == ErrorKind::Conflict => Ok(()),
        submitted => Ok(submitted.map(drop)?),
    }
}

pub async fn produce(kafka: State<FutureProducer>, event: Shipped) -> anyhow::Result<()> {
    let (key, json) = (event.number.to_string(), serde_json::to_vec(&event)?);
    let record = FutureRecord::to("shipments").key(&key).payload(&json);
    kafka.send(record, Duration::from_secs(10)).await.map_err(|(error, _)| error)?;
    Ok(())
}

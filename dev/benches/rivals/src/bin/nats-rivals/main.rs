//! Runs one workload of the benchmark `nats` with another client, and prints its time in seconds.
//!
//! All clients use a work-queue stream on files, as Postrider does, and acknowledge each message.

mod twin;

use std::{
    collections::VecDeque,
    env,
    error::Error,
    process,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_nats::jetstream::{self, Context, consumer::pull, context::PublishAckFuture, stream};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: nats-rivals {publish|consume|twin|RustStream|apalis} URL COUNT";

const BODY: [u8; 256] = [b'x'; 256];
const WINDOW: usize = 1_000;
const PREFETCH: usize = 200;

/// Of the stream and its subject.
static NAME: LazyLock<String> = LazyLock::new(|| format!("nats-rivals-{}", process::id()));
static LEFT: AtomicU64 = AtomicU64::new(0);
static DONE: Notify = Notify::const_new();

/// Text, because apalis would write bytes as a list of numbers.
#[derive(Clone, Serialize, Deserialize)]
struct Job {
    body: String,
}

impl Job {
    fn new() -> Self {
        Self { body: "x".repeat(BODY.len()) }
    }

    fn handle(&self) {
        assert_eq!(self.body.len(), BODY.len());
        if LEFT.fetch_sub(1, Ordering::Relaxed) == 1 {
            DONE.notify_one();
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [workload, url, count] = <[String; 3]>::try_from(arguments).or(Err(USAGE))?;
    let (count, context) = (count.parse()?, jetstream::new(async_nats::connect(&url).await?));
    LEFT.store(count, Ordering::Relaxed);
    let config = stream::Config {
        name: NAME.clone(),
        retention: stream::RetentionPolicy::WorkQueue,
        ..Default::default()
    };
    context.create_stream(config).await?;
    let own = context.clone();
    // In a task, as Postrider's workloads are.
    let running = tokio::spawn(async move {
        match &*workload {
            "publish" => publish(&own, count).await,
            "consume" => consume(&own, count).await,
            "twin" => twin::tasks(&url, count).await,
            "RustStream" => on_ruststream::tasks(&url, count).await,
            "apalis" => on_apalis::tasks(&url, count).await,
            _ => Err(USAGE.into()),
        }
    });
    let time = running.await;
    context.delete_stream(&*NAME).await?;
    println!("{}", time??.as_secs_f64());
    Ok(())
}

async fn publish(context: &Context, count: u64) -> Result<Duration> {
    let (began, mut open) = (Instant::now(), VecDeque::<PublishAckFuture>::new());
    let subject = async_nats::Subject::from(NAME.clone());
    for _ in 0..count {
        if open.len() == WINDOW
            && let Some(oldest) = open.pop_front()
        {
            oldest.await?;
        }
        open.push_back(context.publish(subject.clone(), Bytes::from_static(&BODY)).await?);
    }
    for confirm in open {
        confirm.await?;
    }
    Ok(began.elapsed())
}

async fn consume(context: &Context, count: u64) -> Result<Duration> {
    publish(context, count).await?;
    let config = pull::Config { durable_name: Some("workers".to_owned()), ..Default::default() };
    let (consumer, began) =
        (context.create_consumer_on_stream(config, &*NAME).await?, Instant::now());
    let mut messages = consumer.stream().max_messages_per_batch(PREFETCH).messages().await?;
    for left in (0..count).rev() {
        let message = messages.next().await.ok_or("the consumer has ended")??;
        if left == 0 { message.double_ack().await? } else { message.ack().await? }
    }
    Ok(began.elapsed())
}

mod on_ruststream {
    use ruststream::{
        Broker, OutgoingMessage,
        codec::{Codec, MsgpackCodec},
    };
    use ruststream_nats::prelude::*;

    use super::{DONE, Duration, Instant, Job, NAME, Result, StreamExt, TryStreamExt, WINDOW};

    #[subscriber(JetStreamSubject::new(NAME.clone(), NAME.clone()).durable("workers"), workers(16))]
    async fn work(job: &Job) -> HandlerOutcome {
        job.handle();
        HandlerOutcome::ack()
    }

    pub async fn tasks(url: &str, count: u64) -> Result<Duration> {
        let worker = RustStream::new(AppInfo::new("worker", "1")).with_broker(
            NatsBroker::new(url),
            |routes| {
                routes.include(work);
            },
        );
        let (_worker, broker) = (worker.start().await?, NatsBroker::new(url).connect().await?);
        let (publisher, began) = (&broker.publisher(JetStreamPublish::default()), Instant::now());
        let submit = |_| async move {
            let body = MsgpackCodec.encode(&Job::new())?;
            publisher.publish_ack(OutgoingMessage::new(&NAME, body.as_ref()), None).await?;
            Result::Ok(())
        };
        futures_util::stream::iter(0..count)
            .map(Ok)
            .try_for_each_concurrent(WINDOW, submit)
            .await?;
        DONE.notified().await;
        Ok(began.elapsed())
    }
}

/// Its submissions do not wait for confirms.
mod on_apalis {
    use apalis::prelude::*;
    use apalis_nats::{Config, NatsJetStream};
    use async_nats_of_apalis::connect;

    use super::{DONE, Duration, Instant, Job, NAME, Result, WINDOW};

    pub async fn tasks(url: &str, count: u64) -> Result<Duration> {
        let backend = |client| {
            NatsJetStream::<Job, _>::new(client)
                .with_config(Config::new(&NAME).with_pull_consumer().durable())
        };
        let (mut queue, working) = (backend(connect(url).await?), backend(connect(url).await?));
        tokio::spawn(
            WorkerBuilder::new("worker")
                .backend(working)
                .build(async |job: Job| job.handle())
                .run(),
        );
        let began = Instant::now();
        for start in (0..count).step_by(WINDOW) {
            queue.push_bulk((start..count).take(WINDOW).map(|_| Job::new()).collect()).await?;
        }
        DONE.notified().await;
        Ok(began.elapsed())
    }
}

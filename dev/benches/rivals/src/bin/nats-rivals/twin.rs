//! Tasks on async-nats, with the [guarantees of Postrider](rivals).

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use async_nats::{
    HeaderMap, Subject,
    jetstream::{self, AckKind, Context, Message, consumer::pull, context::PublishAckFuture},
};
use futures_util::StreamExt;
use rivals::{Properties, TYPE, Verdict, Worker};
use tokio::time::sleep;

use crate::{DONE, Job, NAME, Result, WINDOW};

const LEASE: Duration = Duration::from_secs(8);

/// Postrider's prefetch grows to this size.
const PREFETCH: usize = 3_000;

pub async fn tasks(url: &str, count: u64) -> Result<Duration> {
    let submitting = jetstream::new(async_nats::connect(url).await?);
    let working = jetstream::new(async_nats::connect(url).await?);
    let config = pull::Config {
        durable_name: Some("workers".to_owned()),
        ack_wait: LEASE,
        max_ack_pending: -1,
        ..Default::default()
    };
    let consumer = working.create_consumer_on_stream(config, &*NAME).await?;
    let messages = consumer.stream().max_messages_per_batch(PREFETCH).messages().await?;
    let worker = Worker::new();
    tokio::spawn(renew(Arc::clone(&worker)));
    let working = tokio::spawn(work(worker, messages));
    let began = Instant::now();
    submit(&submitting, count).await?;
    tokio::select! {
        () = DONE.notified() => Ok(began.elapsed()),
        ended = working => Err(ended?.err().unwrap_or("the consumer has ended".into())),
    }
}

async fn submit(context: &Context, count: u64) -> Result {
    let subject = Subject::from(NAME.clone());
    let mut open = VecDeque::<PublishAckFuture>::new();
    for _ in 0..count {
        if open.len() == WINDOW
            && let Some(oldest) = open.pop_front()
        {
            oldest.await?;
        }
        let Properties { id, r#type, time } = Properties::of_new_task();
        let mut headers = HeaderMap::new();
        headers.insert("Content-Type", "application/msgpack");
        headers.insert("Message-Id", id.to_string());
        headers.insert("Message-Type", r#type);
        headers.insert("Time", time.to_rfc3339());
        let body = rmp_serde::to_vec_named(&Job::new())?;
        open.push_back(context.publish_with_headers(subject.clone(), headers, body.into()).await?);
    }
    for confirm in open {
        confirm.await?;
    }
    Ok(())
}

async fn work(worker: Arc<Worker<u64, Arc<Message>>>, mut messages: pull::Stream) -> Result {
    while let Some(message) = messages.next().await {
        let message = Arc::new(message?);
        let info = message.info()?;
        let (sequence, attempt) = (info.stream_sequence, info.delivered);
        worker.leases().insert(sequence, Arc::clone(&message));
        let handle = move || {
            let is_known = message.headers.as_ref()?.get("Message-Type")?.as_str() == TYPE;
            let job: Job = rmp_serde::from_slice(&message.payload).ok().filter(|_| is_known)?;
            job.handle();
            Some(())
        };
        worker.start(sequence, attempt, handle, settle).await;
    }
    Ok(())
}

async fn settle(_: u64, message: Arc<Message>, verdict: Verdict) {
    let kind = match verdict {
        Verdict::Done => AckKind::Ack,
        Verdict::Retry(delay) => AckKind::Nak(Some(delay)),
        Verdict::Dead => AckKind::Term,
    };
    let _is_redelivered = message.ack_with(kind).await;
}

async fn renew(worker: Arc<Worker<u64, Arc<Message>>>) {
    loop {
        sleep(LEASE / 3).await;
        let held: Vec<_> = worker.leases().values().cloned().collect();
        for message in held {
            let _is_redelivered = message.ack_with(AckKind::Progress).await;
        }
    }
}

//! Tasks and calls as a program makes them: with the client `Postrider`, plain handlers and default options.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use postrider::{RunningService, prelude::*};
use postrider_core::{
    Address, Confirm, ConsumerOptions, Envelope, Message, PublisherOptions, Transport,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::BODY;

/// The number of tasks or messages without a confirm.
const WINDOW: u64 = 1_000;

#[derive(Serialize, Deserialize, Task, Request)]
#[task("job")]
#[request("echo", service = "bench", reply = Bytes)]
struct Job {
    body: Bytes,
}

fn job() -> Job {
    Job { body: Bytes::copy_from_slice(&BODY) }
}

#[derive(Debug, Default)]
struct Countdown {
    left: AtomicU64,
    done: Notify,
}

async fn work(State(countdown): State<Arc<Countdown>>, job: Job) -> Result<(), HandlerError> {
    assert_eq!(job.body.len(), BODY.len());
    if countdown.left.fetch_sub(1, Ordering::Relaxed) == 1 {
        countdown.done.notify_one();
    }
    Ok(())
}

async fn echo(job: Job) -> Result<Bytes, HandlerError> {
    Ok(job.body)
}

/// The client of a service with a worker and an RPC server.
#[derive(Debug, Clone)]
pub struct Program {
    client: Postrider,
    countdown: Arc<Countdown>,
}

impl Program {
    /// Starts the service, and sends a first task and call, which look up their queues.
    pub async fn start(
        serving: &Arc<dyn Transport>,
        calling: &Arc<dyn Transport>,
    ) -> (Self, RunningService) {
        let countdown = Arc::new(Countdown::default());
        let service = Postrider::new(serving).service("bench").state(Arc::clone(&countdown));
        let service = service.task(work).method(echo).start().await.expect("started");
        let program = Self { client: Postrider::new(calling), countdown };
        program.clone().call().await;
        program.clone().submit_each(1).await;
        (program, service)
    }

    /// Submits all tasks before a worker starts, and waits until it has handled them.
    pub async fn work_off(transport: &Arc<dyn Transport>, tasks: u64) {
        let client = Postrider::new(transport);
        for start in (0..tasks).step_by(WINDOW as usize) {
            let jobs: Vec<_> = (start..tasks.min(start + WINDOW)).map(|_| job()).collect();
            client
                .work_queue()
                .await
                .expect("connected")
                .submit_all(&jobs)
                .await
                .expect("submitted");
        }
        let countdown = Arc::new(Countdown { left: tasks.into(), done: Notify::new() });
        let service = client.service("bench").state(Arc::clone(&countdown)).task(work);
        let service = service.start().await.expect("started");
        countdown.done.notified().await;
        service.stop().await;
    }

    /// Makes one call.
    pub async fn call(self) {
        assert_eq!(self.client.call(&job()).await.expect("answered").len(), BODY.len());
    }

    /// Submits one task after the other, and waits until all are handled.
    pub async fn submit_each(self, tasks: u64) {
        self.countdown.left.store(tasks, Ordering::Relaxed);
        for _ in 0..tasks {
            self.client.submit(&job()).await.expect("submitted");
        }
        self.countdown.done.notified().await;
    }

    /// Submits all tasks together, and waits until they are handled.
    pub async fn submit_all(self, tasks: u64) {
        self.countdown.left.store(tasks, Ordering::Relaxed);
        let jobs: Vec<_> = (0..tasks).map(|_| job()).collect();
        self.client
            .work_queue()
            .await
            .expect("connected")
            .submit_all(&jobs)
            .await
            .expect("submitted");
        self.countdown.done.notified().await;
    }
}

/// Returns the work of [`Program::submit_all`] on the bare transport, through an existing queue.
pub async fn bare_tasks(
    serving: &dyn Transport,
    calling: &dyn Transport,
    queue: &str,
    messages: u64,
) -> impl Future<Output = ()> + use<> {
    let publisher = calling.publisher(PublisherOptions::default()).await.expect("open");
    let mut consumer = serving.consumer(queue, ConsumerOptions::default()).await.expect("open");
    let address = Address::queue(queue.to_owned());
    async move {
        let receiving = tokio::spawn(async move {
            for _ in 0..messages {
                consumer.recv().await.expect("open").expect("delivered").ack();
            }
        });
        let mut in_flight = VecDeque::<Confirm>::new();
        for number in 0..messages + WINDOW {
            if number >= WINDOW
                && let Some(confirm) = in_flight.pop_front()
            {
                assert!(confirm.await.is_accepted());
            }
            if number < messages {
                let envelope = Envelope::new(address.clone(), Message::new(job().body));
                in_flight.push_back(publisher.send(envelope).await.expect("sent"));
            }
        }
        receiving.await.expect("received");
    }
}

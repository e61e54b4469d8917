//! A store and a transport that kill their process at a declared point.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use postrider::{
    Changes, Result, Transport,
    core::{
        Capabilities, Confirm, Consumer, ConsumerOptions, Env, Envelope, Health, Plan, Publisher,
        PublisherOptions, QueueInfo, Replies, ReplyOptions, Topology, TransportEvent,
        browse::Browser,
    },
};
use postrider_testkit::hooks::{Call, Hooks};
use rustix::process::{Signal, getpid, kill_process};

/// Variables of child processes: a point such as `after order`, and how often the process reaches it.
pub(crate) const CRASH_AT: &str = "POSTRIDER_CRASH_AT";
pub(crate) const CRASH_COUNT: &str = "POSTRIDER_CRASH_COUNT";

/// Begins the line that a process prints before it kills itself.
pub(crate) const CRASHED: &str = "crashed ";

/// Kills this process when it reaches a point.
#[derive(Debug, Clone)]
pub(crate) struct Crash {
    point: Arc<str>,
    remaining: Arc<AtomicI64>,
}

impl Crash {
    pub(crate) fn from_env() -> Self {
        let count = env::var(CRASH_COUNT).ok().and_then(|count| count.parse().ok());
        Self {
            point: env::var(CRASH_AT).unwrap_or_default().into(),
            remaining: Arc::new(count.unwrap_or(1).into()),
        }
    }

    /// Returns whether the process must end at this point.
    fn is_due(&self, when: &str, what: &str) -> bool {
        self.point.strip_prefix(when).is_some_and(|point| point.trim_start() == what)
            && self.remaining.fetch_sub(1, Ordering::Relaxed) == 1
    }

    fn reach(&self, when: &str, what: &str) {
        if self.is_due(when, what) {
            self.end();
        }
    }

    fn end(&self) {
        println!("{CRASHED}{}", self.point);
        kill_process(getpid(), Signal::KILL).expect("a process can kill itself");
    }
}

/// The hooks of a [`HookedStore`](postrider_testkit::hooks::HookedStore).
#[derive(Debug)]
pub(crate) struct CrashingCommits {
    pub(crate) crash: Crash,
    /// Names the changes of a commit. An error prevents the commit.
    pub(crate) describe: fn(&Changes) -> Result<&'static str>,
}

impl CrashingCommits {
    fn reach(&self, when: &str, call: Call<'_>) -> Result<()> {
        if let Some(changes) = call.changes {
            self.crash.reach(when, (self.describe)(changes)?);
        }
        Ok(())
    }
}

impl Hooks for CrashingCommits {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        self.reach("before", call)
    }

    async fn after(&self, call: Call<'_>, _: usize) -> Result<()> {
        self.reach("after", call)
    }
}

#[derive(Debug)]
pub(crate) struct CrashingTransport {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) crash: Crash,
}

#[async_trait]
impl Transport for CrashingTransport {
    fn virtual_host(&self) -> String {
        self.inner.virtual_host()
    }

    fn url(&self) -> &str {
        self.inner.url()
    }

    fn env(&self) -> &Env {
        self.inner.env()
    }

    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        self.inner.plan(topology).await
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        self.inner.declare(topology).await
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.inner.remove(topology).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.inner.queue_info(queue).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.inner.purge(queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        self.inner.browser()
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        let (inner, crash) = (self.inner.publisher(options).await?, self.crash.clone());
        Ok(Arc::new(CrashingPublisher { inner, crash }))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        self.inner.consumer(queue, options).await
    }

    async fn replies(&self, options: ReplyOptions) -> Result<Replies> {
        self.inner.replies(options).await
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.inner.events()
    }

    fn health(&self) -> Health {
        self.inner.health()
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.inner.close(deadline).await
    }
}

#[derive(Debug)]
struct CrashingPublisher {
    inner: Arc<dyn Publisher>,
    crash: Crash,
}

#[async_trait]
impl Publisher for CrashingPublisher {
    /// Crashes after the broker has confirmed a message, and before this process notices it.
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        let confirm = self.inner.send(envelope).await?;
        self.crash.reach("after", "send");
        if self.crash.is_due("after", "message") {
            let _verdict = confirm.await;
            self.crash.end();
            return std::future::pending().await;
        }
        Ok(confirm)
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        self.inner.send_batch(envelopes).await
    }

    async fn flush(&self) -> Result<()> {
        self.inner.flush().await
    }
}

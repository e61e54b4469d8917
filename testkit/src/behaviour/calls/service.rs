use std::{
    fmt::Debug,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use postrider_core::{Exchange, Queue, Topology, Transport};
use postrider_patterns::{
    CallOptions, Context, Defaults, HandlerError, InMemoryIdempotencyStore, Naming, Request,
    RpcClient, RpcClientBuilder, RpcError, RpcServer, Running, dead_letter_topology,
    idempotency::IdempotencyStore,
    idempotency::{Claim, ClaimStatus, IdempotencyKey, StoredReply, Withdrawal},
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, mpsc::UnboundedSender, watch};

use crate::{TestContext, harness::Connection};

pub(super) const MATH: &str = "math";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Double(pub(super) u64);

impl Request for Double {
    const METHOD: &'static str = "double";
    type Reply = u64;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct IdempotentDouble(pub(super) u64);

impl Request for IdempotentDouble {
    const METHOD: &'static str = "idempotent_double";
    const IDEMPOTENT: bool = true;
    type Reply = u64;
}

#[derive(Debug, Clone)]
pub(super) struct Service {
    pub(super) ctx: TestContext,
    naming: Naming,
}

impl Service {
    pub(super) fn new(ctx: TestContext) -> Self {
        let naming = Naming::default().prefixed(&ctx.name(""));
        let queue = naming.rpc_queue(MATH);
        ctx.remove_later(
            Topology::new()
                .queue(Queue::classic(queue.clone()))
                .exchange(Exchange::direct(naming.rpc_exchange(MATH)))
                .and(dead_letter_topology(&naming, &queue)),
        );
        Self { ctx, naming }
    }

    #[cfg(feature = "rabbitmq")]
    pub(super) fn naming(&self) -> &Naming {
        &self.naming
    }

    pub(super) fn queue(&self) -> String {
        self.naming.rpc_queue(MATH)
    }

    pub(super) async fn delete_queue(&self) {
        let queue = Topology::new().queue(Queue::classic(self.queue()));
        self.ctx.transport().remove(&queue).await.expect("removed");
    }

    pub(super) fn broadcast_queue(&self, server_id: &str) -> String {
        self.naming.rpc_instance_queue(MATH, "all", server_id)
    }

    pub(super) fn server() -> RpcServer {
        RpcServer::new(MATH).idempotent_in_memory()
    }

    /// Adds the names of this service to the options of a transport.
    pub(super) fn on(&self, transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        Defaults::of(transport).naming(self.naming.clone()).on(transport)
    }

    pub(super) fn client_on(&self, transport: &Arc<dyn Transport>) -> RpcClientBuilder {
        let client = RpcClient::builder(&self.on(transport));
        match self.ctx.reply_mode() {
            Some(mode) => client.reply_mode(mode),
            None => client,
        }
    }

    pub(super) async fn start(&self, server: RpcServer) -> Running {
        self.start_on(self.ctx.transport(), server).await
    }

    pub(super) async fn start_on(
        &self,
        transport: &Arc<dyn Transport>,
        server: RpcServer,
    ) -> Running {
        server.start(&self.on(transport)).await.expect("a server")
    }

    pub(super) fn doubling() -> RpcServer {
        Self::server()
            .method(|Double(number), _context| async move { Ok(number * 2) })
            .method(|IdempotentDouble(number), _context| async move { Ok(number * 2) })
    }

    /// A server that doubles numbers when the gate is open.
    pub(super) fn gated(&self) -> (RpcServer, Gate) {
        let gate = Gate::new(&self.ctx);
        let (first, second) = (gate.clone(), gate.clone());
        let server = Self::server()
            .method(move |Double(number), _context| first.clone().double(number))
            .method(move |IdempotentDouble(number), _context| second.clone().double(number));
        (server, gate)
    }

    pub(super) async fn client(&self) -> (RpcClient, Connection) {
        let connection = self.ctx.connect().await;
        let client = self.client_on(&connection.transport).connect().await;
        (client.expect("a client"), connection)
    }

    pub(super) async fn reply<T>(&self, call: impl Future<Output = Result<T, RpcError>>) -> T {
        self.ctx.wait_for("a reply", call).await.expect("a reply")
    }
}

pub(super) fn with_timeout(timeout: Duration) -> CallOptions {
    CallOptions::default().with_timeout(timeout)
}

pub(super) fn failed<T: Debug>(
    outcome: Result<T, RpcError>,
    is_expected: impl Fn(&RpcError) -> bool,
) -> RpcError {
    match outcome {
        Err(error) if is_expected(&error) => error,
        other => panic!("unexpected outcome: {other:?}"),
    }
}

pub(super) fn timed_out(error: &RpcError) -> bool {
    matches!(error, RpcError::TimedOut { .. })
}

pub(super) fn unavailable(error: &RpcError) -> bool {
    matches!(error, RpcError::Unavailable { sent: false, .. })
}

/// Blocks handlers until the test opens it.
#[derive(Debug, Clone)]
pub(super) struct Gate {
    ctx: TestContext,
    permits: Arc<Semaphore>,
    runs: watch::Sender<usize>,
}

impl Gate {
    pub(super) fn new(ctx: &TestContext) -> Self {
        let permits = Arc::new(Semaphore::new(0));
        Self { ctx: ctx.clone(), permits, runs: watch::Sender::default() }
    }

    pub(super) async fn double(self, number: u64) -> Result<u64, HandlerError> {
        self.runs.send_modify(|runs| *runs += 1);
        self.permits.acquire().await?.forget();
        Ok(number * 2)
    }

    pub(super) fn open(&self, handlers: usize) {
        self.permits.add_permits(handlers);
    }

    pub(super) fn runs(&self) -> usize {
        *self.runs.borrow()
    }

    pub(super) async fn wait_for_runs(&self, count: usize) {
        let mut runs = self.runs.subscribe();
        let started =
            self.ctx.wait_for("handlers start", runs.wait_for(|runs| *runs >= count)).await;
        assert!(started.is_ok());
    }
}

/// A handler that waits for its cancellation, and reports its progress.
pub(super) async fn wait_for_cancellation(
    context: Context,
    progress: UnboundedSender<&'static str>,
) -> Result<u64, HandlerError> {
    progress.send("started")?;
    context.cancellation().cancelled().await;
    progress.send("cancelled")?;
    Ok(0)
}

/// Can simulate the crash of a server after a reply was stored.
#[derive(Debug, Default)]
pub(super) struct TestStore {
    inner: InMemoryIdempotencyStore,
    pub(super) claims: watch::Sender<usize>,
    crashes: AtomicBool,
    pub(super) crashed: Notify,
}

impl TestStore {
    pub(super) fn that_crashes_once() -> Self {
        Self { crashes: AtomicBool::new(true), ..Self::default() }
    }
}

#[async_trait]
impl IdempotencyStore for TestStore {
    async fn claim(&self, claim: &Claim, lease: Duration) -> Result<ClaimStatus, HandlerError> {
        self.claims.send_modify(|claims| *claims += 1);
        self.inner.claim(claim, lease).await
    }

    async fn complete(
        &self,
        claim: &Claim,
        reply: Option<StoredReply>,
    ) -> Result<(), HandlerError> {
        self.inner.complete(claim, reply).await?;
        if self.crashes.swap(false, Ordering::Relaxed) {
            self.crashed.notify_one();
            pending::<()>().await;
        }
        Ok(())
    }

    fn release(&self, claim: &Claim, has_run: bool) {
        self.inner.release(claim, has_run);
    }

    fn forget(&self, claim: &Claim) {
        self.inner.forget(claim);
    }

    async fn withdraw(&self, key: IdempotencyKey) -> Result<Withdrawal, HandlerError> {
        self.inner.withdraw(key).await
    }
}

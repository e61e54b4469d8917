use std::sync::{Arc, atomic::AtomicUsize};

use futures_util::future::{self, BoxFuture};
use postrider_core::{
    Address, Capabilities, Error, ErrorKind, Publisher, Queue, Result, Topology, Transport,
};

use crate::{
    consumer::{
        ConsumerPlan, Counters, DeadLetterWriter, HandlerRunner, Process, RetryMode, RetryPolicy,
        Runner, Running, Settings,
    },
    io::{Need, declare},
    message::{Naming, Route, RouteKind, dead_letter_topology, dead_lettering_queue},
    middleware::Defaults,
};

const MAX_HOPS: u32 = 16;

/// Completes when consuming may start, or with `false` if it never will.
pub(super) type StartSignal = future::Shared<BoxFuture<'static, bool>>;

/// The queues of a router, splitter or aggregator.
///
/// They are declared as quorum queues with a delivery limit and a dead-letter queue. A queue name converts into an
/// `InputQueues` with default options.
///
/// # Example: two queues, and one retry after a minute
///
/// ```
/// use std::time::Duration;
/// use postrider::{RetryPolicy, routing::InputQueues};
///
/// let minute = Duration::from_secs(60);
/// let retry = RetryPolicy::default().with_delayed(1).with_delay(minute, 1.0, minute);
/// let _input = InputQueues::queue("web_orders").and_queue("shop_orders").retry(retry).concurrency(4);
/// ```
#[derive(Debug, Clone)]
#[must_use = "pass it to a router, splitter or aggregator"]
pub struct InputQueues {
    pub(super) queues: Vec<String>,
    pub(super) settings: Settings,
    pub(super) retry: RetryPolicy,
    pub(super) max_hops: u32,
    delivery_limit: u32,
    declared_elsewhere: bool,
}

impl InputQueues {
    /// Consumes one queue.
    pub fn queue(name: impl Into<String>) -> Self {
        Self {
            queues: vec![name.into()],
            settings: Settings::default(),
            retry: RetryPolicy::default(),
            max_hops: MAX_HOPS,
            delivery_limit: Queue::DEFAULT_DELIVERY_LIMIT,
            declared_elsewhere: false,
        }
    }

    /// Adds a queue. Each queue has its own concurrency and dead-letter queue.
    pub fn and_queue(mut self, name: impl Into<String>) -> Self {
        self.queues.push(name.into());
        self
    }

    /// Consumes existing queues, such as those of a subscription. Only their dead-letter queues are declared. Set
    /// [`delivery_limit`](Self::delivery_limit) to the limit of the queues.
    ///
    /// If the broker does not [count all attempts](Capabilities::exact_attempts), retries run in this process.
    pub fn declared_elsewhere(mut self) -> Self {
        self.declared_elsewhere = true;
        self
    }

    pub(crate) fn queue_names(&self) -> &[String] {
        &self.queues
    }

    /// Sets the maximum number of concurrent messages for each queue. Default: 16. Aggregators use
    /// [`max_parts`](super::Aggregator::max_parts) instead.
    pub fn concurrency(mut self, messages: usize) -> Self {
        self.settings.concurrency = messages;
        self
    }

    /// Sets the maximum number of unacknowledged messages, for each queue. Default: three times the concurrency, at
    /// most 1,000.
    pub fn prefetch(mut self, messages: u16) -> Self {
        self.settings.prefetch = Some(messages);
        self
    }

    /// Sets the retry policy for messages that cannot be sent. Default: [`RetryPolicy::default`].
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.retry = policy;
        self
    }

    /// Sets the delivery limit of the queues; see [`Worker::delivery_limit`](crate::Worker::delivery_limit).
    /// Default: 20.
    pub fn delivery_limit(mut self, failures: u32) -> Self {
        self.delivery_limit = failures;
        self
    }

    /// Sets how many routers, splitters and aggregators a message may pass before it is dead-lettered, to end routing
    /// loops. Default: 16.
    pub fn max_hops(mut self, routers: u32) -> Self {
        self.max_hops = routers;
        self
    }

    pub(super) const fn retry_mode(&self, capabilities: &Capabilities) -> RetryMode {
        if self.declared_elsewhere && !capabilities.exact_attempts {
            RetryMode::InProcess
        } else {
            RetryMode::of_durable_queue(capabilities)
        }
    }

    pub(super) fn handler_runner(
        &self,
        transport: &Arc<dyn Transport>,
        retry_mode: RetryMode,
    ) -> HandlerRunner {
        HandlerRunner::new(self.retry.clone(), transport.env().clone(), retry_mode, None)
    }

    pub(super) fn check(&self, transport: &dyn Transport) -> Result<()> {
        self.settings.check()?;
        Need::ROUTING.check(transport)?;
        Need::bindings("routing").check(transport)?;
        RetryMode::check(&self.retry, self.delivery_limit, transport.capabilities())?;
        let mut names = self.queues.clone();
        names.sort_unstable();
        names.dedup();
        if names.len() < self.queues.len() {
            let why = "a queue is named more than once; remove the duplicate";
            return Err(Error::new(ErrorKind::Invalid, "start", why)
                .with_context("queues", self.queues.join(", ")));
        }
        Ok(())
    }

    fn topology(&self, naming: &Naming, single: bool) -> Topology {
        self.queues.iter().fold(Topology::new(), |topology, name| {
            let topology = topology.and(dead_letter_topology(naming, name));
            if self.declared_elsewhere {
                return topology;
            }
            let queue = dead_lettering_queue(naming, name).with_delivery_limit(self.delivery_limit);
            topology.queue(if single { queue.single_active_consumer() } else { queue })
        })
    }

    pub(super) fn plan(&self, single: bool, transport: &Arc<dyn Transport>) -> ConsumerPlan {
        let topology = self.topology(&Defaults::of(transport).naming, single);
        let plan = ConsumerPlan::new(topology, self.queues.clone(), self.settings);
        let route =
            |queue: &String| Route::new(RouteKind::Message, "", &Address::queue(queue.clone()));
        let plan = plan.with_retry(&self.retry).handling(self.queues.iter().map(route));
        match self.retry_mode(transport.capabilities()) {
            RetryMode::ByCaller => plan,
            RetryMode::InProcess => plan.held(self.retry.max_total_delay()),
        }
    }

    /// `single` declares the queues with a single active consumer.
    pub(super) async fn start(
        self,
        transport: &Arc<dyn Transport>,
        publisher: &Arc<dyn Publisher>,
        process: Arc<dyn Process>,
        single: bool,
        begin: Option<StartSignal>,
    ) -> Result<Vec<Running>> {
        let naming = Defaults::of(transport).naming;
        let declared = declare(&**transport, &naming, &self.topology(&naming, single)).await?;
        let mut running = Vec::new();
        let active_loops = Arc::new(AtomicUsize::new(self.queues.len()));
        for name in &self.queues {
            let (publisher, counters) =
                (Arc::clone(publisher), Arc::new(Counters::on(&**transport, name)));
            let dead_letters =
                DeadLetterWriter::new(transport, publisher, &naming, name, &counters);
            let settings =
                self.settings.on_queue((&declared, name), &self.retry, transport.capabilities());
            let runner = Runner::shared(&process, &active_loops, dead_letters, settings);
            running.push(match &begin {
                Some(begin) => {
                    runner.admit(transport).await?;
                    runner.start_after(begin.clone(), transport, name)?
                }
                None => runner.start(transport, name).await?,
            });
        }
        Ok(running)
    }
}

impl From<&str> for InputQueues {
    fn from(name: &str) -> Self {
        Self::queue(name)
    }
}

impl From<String> for InputQueues {
    fn from(name: String) -> Self {
        Self::queue(name)
    }
}

use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Escaped, PublisherOptions, Result, Transport};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Hold, LocalRelays, batch::Outlet, late_subscribers::LateSubscribers, leader::Leader,
    session::Link,
};
use crate::{
    consumer::{ConsumerPlan, Counters, LoopControl, Running, State},
    store::{
        GuardedStore, Lane, OutboxQuery, Store, Tenant, Tenants, Topics, Use, admit, kinds::OUTBOX,
        needs_polling, with_clock_of,
    },
    work_queue::{Lines, Merger},
};

const MIN_LEASE: Duration = Duration::from_secs(1);

/// A store that takes longer to answer is assumed to have a backlog, so that it does not delay a start.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a relay that may rest checks whether its outbox is empty.
const REST_AFTER: Duration = Duration::from_millis(400);

/// Publishes the messages in the outbox of a [`Store`], and deletes them after the broker has confirmed them.
///
/// Messages with the same key are published one after the other, in the order of their commits. Different keys do not
/// wait for each other. After a crash or a lost connection, some messages are published again.
///
/// Start a relay in each process that uses the store. One for each [`Tenant`] is active, and publishes the messages of that
/// tenant. If its process ends, another one takes over. Commits in the process of the active relay are published at once,
/// others within half a second. The guide `docs/tenants.md` describes which relay publishes other messages.
///
/// A message to a full or missing queue is retried, and the later messages of its key wait. A message becomes an
/// [`UnpublishedMessage`](super::UnpublishedMessage) if its queue is missing for 10 minutes, if it cannot be decoded, or if
/// no broker would accept it. A message to an exchange without queues counts as published, because events do not need
/// subscribers. But an event that the relay of a service finds at its start waits up to 10 seconds for one, because the process
/// may start further services.
///
/// Once 200,000 keys wait behind a message that cannot be published, messages with other keys wait too.
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use postrider::{
///     OutboxRelay,
///     core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology},
///     store::Changes,
/// };
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// transport.declare(&Topology::new().queue(Queue::durable("invoices"))).await?;
/// let store = postrider::store("memory:").await?;
/// let relay = OutboxRelay::new(&store).start(&transport).await?;
///
/// let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
/// store.commit(Changes::new().publish("order 7", invoice)).await?;
///
/// let mut invoices = transport.consumer("invoices", ConsumerOptions::default()).await?;
/// assert_eq!(invoices.recv().await.unwrap()?.message().body, "7");
/// relay.stop(Duration::from_secs(5)).await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "call start"]
pub struct OutboxRelay {
    store: Arc<dyn Store>,
    lease: Duration,
    may_rest: bool,
}

impl OutboxRelay {
    /// Creates a relay for the outbox of `store`.
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store), lease: Duration::from_secs(10), may_rest: false }
    }

    /// Sets the time after which another relay takes over from a process that has crashed, at least 1 second. Default: 10
    /// seconds.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Lets the relay rest while the outbox of a store in memory is empty. Renewing its leases would take minutes for
    /// each year of virtual time.
    #[doc(hidden)]
    pub const fn resting(mut self) -> Self {
        self.may_rest = true;
        self
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    pub(crate) fn plan(&self) -> Result<ConsumerPlan> {
        self.check()?;
        Ok(ConsumerPlan::empty().using([Arc::clone(&self.store)]))
    }

    fn check(&self) -> Result<()> {
        if self.lease >= MIN_LEASE {
            return Ok(());
        }
        let reason = format!("the lease must be at least {MIN_LEASE:?}, not {:?}", self.lease);
        Err(Error::new(ErrorKind::Invalid, "start outbox relay", reason))
    }

    /// Starts the relay. Its [`stats`](Running::stats) count published messages as `acked`, failed attempts as `retried`,
    /// and unpublished messages as `dead_lettered`.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the lease is too short, and the errors of [`Transport::publisher`].
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<Running> {
        self.check()?;
        admit(&self.store, transport, Use::Write).await?;
        self.start_after(transport, Hold::new(Duration::ZERO)).await
    }

    /// As [`start`](Self::start), but if messages are waiting, nothing is published before the hold ends. The caller
    /// checks that the store admits the program.
    pub(crate) async fn start_after(
        self,
        transport: &Arc<dyn Transport>,
        hold: Hold,
    ) -> Result<Running> {
        self.check()?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let (Self { store, lease, may_rest }, tenant) = (self, Tenant::of(transport));
        // A relay that has started while its broker was down is checked when that answers.
        let store = GuardedStore::around(&store, transport, false);
        let rests = may_rest && !needs_polling(&*store);
        if !hold.is_released() && !may_have_backlog(&*store, &tenant).await {
            hold.release();
        }
        let env = with_clock_of(&store, transport.env());
        let tenants = Tenants::new(&store).with_env(&env);
        let lanes = [Lane::new(tenant.clone(), "")];
        let (counters, control) = (Arc::new(Counters::new("outbox")), LoopControl::default());
        let mut late_subscribers = LateSubscribers::new(transport, &control.stop);
        if late_subscribers.is_some() && !may_have_backlog(&*store, &tenant).await {
            late_subscribers = None;
        }
        let outlet =
            Arc::new(Outlet::new(transport, &store, publisher, &env, late_subscribers).await);
        let local = LocalRelays::of(transport, &*store).zip(Some(Arc::downgrade(&outlet)));
        let link = Link { store: Arc::clone(&store), outlet, env, counters: Arc::clone(&counters) };
        let (leader, merger) =
            (Leader::new(link, tenant.clone(), lease), Merger::new(transport, &store));
        let lines = Lines::new(&store, transport);
        let LoopControl { state, stop, abort } = control.clone();
        let task = async move {
            let relay = async {
                match stop.run_until_cancelled(hold.released()).await {
                    Some(()) if rests => run_on_demand(&leader, &*store, &tenant, &stop).await,
                    Some(()) => {
                        let _publishing = local.map(|(relays, outlet)| relays.join(outlet));
                        leader.run(&stop).await
                    }
                    None if hold.is_for_service() => Ok(()),
                    // Otherwise a program that always ends within the grace would never publish.
                    None => leader.flush().await,
                }
            };
            let error = tokio::select! {
                biased;
                () = abort.cancelled() => None,
                never = tenants.stay_present(OUTBOX, &lanes), if !rests => match never {},
                ended = relay => ended.err(),
                () = merger.run() => None,
                () = lines.run() => None,
            };
            if let Some(error) = &error {
                tracing::error!(error = %Escaped(&error), "outbox relay ended");
            }
            state.send_replace(State::Ended(error.map(Arc::new)));
            leader.release().await;
        };
        Ok(Running::spawn("outbox", counters, None, &control, task))
    }
}

/// Runs a relay only while its outbox has messages.
async fn run_on_demand(
    leader: &Leader,
    store: &dyn Store,
    tenant: &Tenant,
    stop: &CancellationToken,
) -> Result<()> {
    let mut work = store.subscribe(Topics::WORK);
    while !stop.is_cancelled() {
        if !may_have_backlog(store, tenant).await {
            tokio::select! {
                biased;
                _woken = work.next() => {}
                () = stop.cancelled() => {}
            }
            continue;
        }
        let rest = stop.child_token();
        let rest_when_empty = async {
            loop {
                sleep(REST_AFTER).await;
                if !may_have_backlog(store, tenant).await {
                    rest.cancel();
                }
            }
        };
        tokio::select! {
            biased;
            ended = leader.run(&rest) => ended?,
            () = rest_when_empty => {}
        }
        leader.release().await;
    }
    Ok(())
}

async fn may_have_backlog(store: &dyn Store, tenant: &Tenant) -> bool {
    let first = OutboxQuery::new([tenant.clone(), Tenant::default()], 1);
    let first = timeout(BACKLOG_TIMEOUT, store.outbox(&first)).await;
    !matches!(first, Ok(Ok(messages)) if messages.is_empty())
}

//! Declares the delay queues that messages need, and watches them until the messages are due.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    Address, Envelope, ErrorKind, Escaped, PublisherOptions, Result, TransportEvent,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    headers::{DUE, PREFIX},
    levels::{Destination, Levels, SHARED, STRATEGY, Stage, stages, stray_exchange},
};
use crate::{
    Client, Connection, admin::Admin, closed, is_about_limit, lock, no_answer,
    permission::with_advice, protocol::Call, publisher::MessageSender, queue_arguments,
};

pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(30);

/// How long the health lists a queue that has vanished.
const REPORT_TIME: Duration = Duration::from_secs(3_600);

/// A longer time for declaring queues is deducted from the delay. Always deducting it would need further levels.
const MAX_SETUP_TIME: Duration = Duration::from_millis(400);

/// The lowest priority that counts as high where quorum queues have two. Only the next message to deliver can expire
/// there, so a message of the other priority would wait for it.
const HIGH_PRIORITY: u8 = 5;

/// The delay queues of a client.
#[derive(Debug, Default)]
pub(crate) struct DelayQueues {
    watched: Mutex<HashMap<Levels, Watched>>,
    /// The number of messages whose delay queue was missing.
    unroutable: AtomicU64,
    /// Whether the user lacks the permissions for the shared levels.
    is_sharing_refused: AtomicBool,
    /// With the end of their report.
    vanished: Mutex<BTreeMap<String, Instant>>,
    /// Dropped on closing, because it refers to the client.
    sender: Mutex<Option<Arc<MessageSender>>>,
}

type Shared = Arc<tokio::sync::Mutex<Declared>>;

#[derive(Debug)]
struct Watched {
    declared: Shared,
    last_due: Instant,
}

/// What this client has declared for one destination.
#[derive(Debug, Default)]
struct Declared {
    is_temporary: Option<bool>,
    /// Whether existing queues are used without declaring them.
    is_provisioned: bool,
    /// The number of exchanges, from the lowest.
    exchanges: u8,
    /// The queues that messages need, and whether they are declared and bound.
    queues: BTreeMap<Stage, bool>,
    /// The epoch of the connection and [`DelayQueues::unroutable`] at the last check.
    checked: (u64, u64),
}

impl Declared {
    /// Reports the queues that no longer exist.
    async fn check(&mut self, client: &Client, admin: &Admin<'_>, levels: &Levels) -> Result<()> {
        for (stage, exists) in &mut self.queues {
            let queue = levels.queue_name(*stage);
            if *exists && admin.queue(&queue).await?.is_none() {
                (*exists, self.exchanges) = (false, 0);
                DelayQueues::report_vanished(client, queue);
            }
        }
        Ok(())
    }

    /// Declares what is missing, from the bottom up, so that each queue has its successor.
    async fn complete(
        &mut self,
        connection: &dyn Connection,
        call: Call,
        levels: &Levels,
    ) -> Result<()> {
        let admin = Admin::new(connection, call);
        for (&stage, exists) in &mut self.queues {
            if self.is_provisioned {
                *exists = *exists || admin.queue(&levels.queue_name(stage)).await?.is_some();
                if *exists {
                    continue;
                }
            }
            while self.exchanges <= stage.height() {
                if levels.is_shared() && self.exchanges == 0 {
                    admin.declare_exchange(&stray_exchange()).await?;
                }
                admin.declare_exchange(&levels.exchange(self.exchanges)).await?;
                if let Some(binding) = levels.permission_check().filter(|_| self.exchanges == 0) {
                    admin.bind(&binding).await?;
                }
                self.exchanges += 1;
            }
            if !*exists {
                let queue = levels.queue(stage);
                let mut arguments = queue_arguments(&queue, connection.version());
                arguments.extend(queue.dead_letter.is_some().then_some(STRATEGY));
                connection.declare_queue(call, &queue, arguments).await?;
                admin.bind(&levels.binding(stage)).await?;
                *exists = true;
            }
        }
        Ok(())
    }
}

impl DelayQueues {
    /// Declares the queues for the delay of `envelope`, and returns what to publish instead. Cancellation safe.
    pub(crate) async fn route(
        &self,
        client: &Arc<Client>,
        mut envelope: Envelope,
        call: Call,
    ) -> Result<Envelope> {
        let (env, broker) = (client.env(), client.capabilities());
        let Envelope { address, message, delay, .. } = &mut envelope;
        let due = env.deadline(*delay);
        message.headers.set(DUE, env.timestamp_after(*delay).timestamp_millis());
        let is_high = broker.priority_levels == 2 && message.priority >= Some(HIGH_PRIORITY);
        let may_share = !broker.provisioned && !self.is_sharing_refused.load(Ordering::Relaxed);
        if may_share && address.exchange_name().is_empty() {
            let levels = Levels::shared(address, is_high);
            match self.route_through(client, levels, envelope.clone(), due, call).await {
                Err(error)
                    if error.kind() == ErrorKind::Unauthorized
                        && error.message().contains(SHARED) =>
                {
                    self.is_sharing_refused.store(true, Ordering::Relaxed);
                    tracing::info!(
                        "no permission for {SHARED}*; using separate delay queues for each queue"
                    );
                }
                routed => return routed,
            }
        }
        self.route_through(client, Levels::new(&envelope.address, is_high), envelope, due, call)
            .await
    }

    async fn route_through(
        &self,
        client: &Arc<Client>,
        levels: Levels,
        Envelope { address, mut message, mut delay, .. }: Envelope,
        due: Instant,
        call: Call,
    ) -> Result<Envelope> {
        let env = client.env();
        let connection = client.publishing_connection(call.deadline).await?;
        if connection.version().major < 4 {
            // RabbitMQ 3 reads this header, and never dead-letters to a queue that it lists.
            message.headers.remove("x-death");
        }
        let admin = Admin::new(&*connection, call);
        let declared = self.watch(client, &levels, due);
        let declared = timeout_at(call.deadline, declared.lock()).await;
        let mut declared = declared.map_err(|_| no_answer(call.operation))?;
        if declared.is_temporary.is_none() {
            declared.is_provisioned = client.capabilities().provisioned;
            declared.is_temporary = Some(is_temporary(client, &admin, &levels).await);
        }
        if declared.is_temporary == Some(true) {
            let queue = levels.temporary_queue(delay);
            admin.declare_queue(&queue).await?;
            return Ok(Envelope::new(Address::queue(queue.name), message));
        }
        let state = (connection.status().epoch(), self.unroutable.load(Ordering::Relaxed));
        if declared.checked != state {
            declared.check(client, &admin, &levels).await?;
            declared.checked = state;
        }
        loop {
            let stages = stages(&address, delay);
            let needed =
                || stages.iter().copied().chain(levels.is_shared().then_some(Stage::Stray));
            for stage in needed() {
                declared.queues.entry(stage).or_default();
            }
            if let Err(error) = declared.complete(&*connection, call, &levels).await {
                if error.kind() == ErrorKind::Unauthorized || is_about_limit(error.message()) {
                    // Shorter delays may have all their queues.
                    declared
                        .queues
                        .retain(|stage, exists| *exists || needed().all(|it| it != *stage));
                }
                return Err(with_advice(error, declared.is_provisioned));
            }
            let remaining = due.saturating_duration_since(env.now());
            if delay <= remaining + MAX_SETUP_TIME {
                let entry = levels.enter(&address, &stages, &mut message.headers);
                return Ok(Envelope::new(entry, message));
            }
            delay = remaining;
        }
    }

    pub(super) fn report_vanished(client: &Client, queue: String) {
        tracing::error!(
            queue,
            "a delay queue has vanished with its messages; declaring it again. Exempt \
             postrider.delay.* from policies with `expires`"
        );
        let end = client.env().deadline(REPORT_TIME);
        lock(&client.delay_queues().vanished).insert(queue.clone(), end);
        client.events().send(TransportEvent::QueueVanished { queue });
    }

    /// Whether this client has messages in the shared levels.
    pub(super) fn is_sharing(&self) -> bool {
        !self.is_sharing_refused.load(Ordering::Relaxed)
            && lock(&self.watched).keys().any(Levels::is_shared)
    }

    /// Makes the next delayed message declare and bind its queues again.
    pub(super) async fn distrust(&self, levels: &Levels) {
        let declared = lock(&self.watched).get(levels).map(|it| it.declared.clone());
        if let Some(declared) = declared {
            let mut declared = declared.lock().await;
            declared.exchanges = 0;
            declared.queues.values_mut().for_each(|exists| *exists = false);
        }
    }

    /// Returns the queues that have recently vanished.
    pub(crate) fn vanished(&self, now: Instant) -> Vec<String> {
        let mut vanished = lock(&self.vanished);
        vanished.retain(|_, end| now < *end);
        vanished.keys().cloned().collect()
    }

    /// Makes the next delayed message check its queues, if `address` is that of a delay queue.
    pub(crate) fn note_unroutable(&self, address: &Address) {
        if [address.exchange_name(), address.routing_key()].iter().any(|it| it.starts_with(PREFIX))
        {
            self.unroutable.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn watch(&self, client: &Arc<Client>, levels: &Levels, due: Instant) -> Shared {
        let mut watched = lock(&self.watched);
        if let Some(watched) = watched.get_mut(levels) {
            watched.last_due = watched.last_due.max(due);
            return watched.declared.clone();
        }
        let declared = Shared::default();
        watched.insert(levels.clone(), Watched { declared: declared.clone(), last_due: due });
        let watching = watch_until_due(client.clone(), levels.clone(), declared.clone());
        tokio::spawn(client.shutdown().clone().run_until_cancelled_owned(watching));
        declared
    }

    /// Forgets a destination if all its messages are due.
    fn forget_if_idle(&self, levels: &Levels, now: Instant) -> bool {
        let mut watched = lock(&self.watched);
        let is_idle = watched.get(levels).is_none_or(|it| it.last_due + WATCH_INTERVAL < now);
        if is_idle {
            watched.remove(levels);
        }
        is_idle
    }

    /// The publisher of copies.
    pub(super) fn sender(&self, client: &Arc<Client>) -> Result<Arc<MessageSender>> {
        let mut sender = lock(&self.sender);
        if client.shutdown().is_cancelled() {
            return Err(closed("settle"));
        }
        if let Some(sender) = &*sender {
            return Ok(sender.clone());
        }
        let new = Arc::new(MessageSender::new(client, PublisherOptions::default())?);
        *sender = Some(new.clone());
        Ok(new)
    }

    /// Call this after the shutdown of the client.
    pub(crate) fn close(&self) {
        lock(&self.sender).take();
    }
}

/// Whether the destination is known to end with its connection or consumer.
async fn is_temporary(client: &Client, admin: &Admin<'_>, levels: &Levels) -> bool {
    let Destination::Queue(name) = &levels.destination else { return false };
    let own = client.record().queue(name).map(|queue| queue.exclusive || queue.auto_delete);
    match own {
        Some(is_temporary) => is_temporary,
        None if name.starts_with("amq.rabbitmq.reply-to") => true,
        None => {
            let found = admin.queue_if_available(name).await;
            matches!(found, Some(Err(error)) if error.kind() == ErrorKind::Locked)
        }
    }
}

/// A policy with `expires` deletes a queue without consumers, and no argument overrides it.
async fn watch_until_due(client: Arc<Client>, levels: Levels, declared: Shared) {
    while !client.delay_queues().forget_if_idle(&levels, client.env().now()) {
        sleep(WATCH_INTERVAL).await;
        if let Err(error) = restore(&client, &levels, &declared).await {
            tracing::warn!(error = %Escaped(&error), "cannot check or restore delay queues; retrying");
        }
    }
}

async fn restore(client: &Client, levels: &Levels, declared: &Shared) -> Result<()> {
    let Some(connection) = client.current_connection() else { return Ok(()) };
    let call = client.call("declare");
    let admin = Admin::new(&*connection, call);
    // Lookups are slow while a node does not respond, so they do not hold the lock that delayed messages need.
    let queues = declared.lock().await.queues.clone();
    for (stage, exists) in queues {
        if !exists || admin.queue(&levels.queue_name(stage)).await?.is_none() {
            let mut declared = declared.lock().await;
            declared.check(client, &admin, levels).await?;
            return declared.complete(&*connection, call, levels).await;
        }
    }
    Ok(())
}

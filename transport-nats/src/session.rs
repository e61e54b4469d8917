//! All that a transport has during one connection.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use async_nats::Subject;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use postrider_core::{Confirm, Error, ErrorKind, Result, sync::lock};
use tokio::{
    runtime::Handle,
    sync::mpsc::UnboundedSender,
    time::{Instant, timeout},
};

use crate::{
    buffer::{Command, Feed, flush},
    catalog::Catalog,
    congestion,
    lease::Lease,
    letter::Letter,
    link::{Link, REQUEST_TIMEOUT},
    reports::Reports,
    router::Router,
    streams::{self, DELAYED, EXCHANGE, Outlet, SHARED, VOLATILE},
    temporary::Temporary,
    twins,
    view::KnownQueue,
    wire::Parcel,
};

/// Settlements can wait for long, for example for a dead-letter queue without a leader.
const MAX_FLUSH: Duration = Duration::from_secs(2);

/// What a subscription leaves to the next session.
pub(crate) trait Legacy: fmt::Debug + Send {
    fn pass_to(
        self: Box<Self>,
        heir: Arc<Session>,
        may_return: bool,
    ) -> BoxFuture<'static, Result<()>>;
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) link: Arc<Link>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) router: Arc<Router>,
    pub(crate) lease: Lease,
    pub(crate) reports: Arc<Reports>,
    /// Its tasks end with the session.
    pub(crate) runtime: Handle,
    /// The IDs of the [`SHARED`] streams.
    pub(crate) streams: HashMap<&'static str, String>,
    pub(crate) temporary: Mutex<HashMap<String, Arc<Temporary>>>,
    /// Held while a queue is deleted, or an exclusive one is declared.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// After its end, the subjects that settle the messages that it held.
    pub(crate) unsettled: Mutex<Vec<(Outlet, Vec<Subject>)>>,
    pub(crate) legacies: Mutex<Vec<Box<dyn Legacy>>>,
    /// Its subscriptions request no messages before this time.
    pub(crate) first_pull: Mutex<Instant>,
    feeds: Mutex<Vec<Weak<Feed>>>,
}

pub(crate) fn no_queue(operation: &'static str, name: &str) -> Error {
    Error::new(ErrorKind::NotFound, operation, "the queue does not exist; declare it first")
        .with_context("queue", name)
}

pub(crate) fn deleted(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, "consume", "the queue was deleted").with_context("queue", name)
}

impl Session {
    pub(crate) async fn open(link: Arc<Link>, reports: Arc<Reports>) -> Result<Arc<Self>> {
        twins::prevent(&link).await?;
        let ensure = async |purpose| {
            let config = streams::shared_config(&link.names, purpose);
            // The supervisor repeats the whole attempt.
            let (stream, patience) = (link.names.stream(purpose), Duration::ZERO);
            let info = streams::ensure(&link, &stream, patience, config).await?;
            Result::Ok((purpose, info))
        };
        // These come first, because the others would accept fewer replicas in a cluster that is still starting.
        let on_files = SHARED.into_iter().filter(|it| !VOLATILE.contains(it));
        let mut streams = HashMap::<_, _>::from_iter(try_join_all(on_files.map(ensure)).await?);
        streams.extend(try_join_all(VOLATILE.map(ensure)).await?);
        link.check_inboxes().await?;
        let catalog = Arc::new(Catalog::new(link.clone()));
        let announcements = link.subscribe(link.names.subject("changed.>")).await?;
        catalog.greet();
        catalog.refresh().await?;
        let has_schedules = streams[DELAYED].0["config"]["allow_msg_schedules"] == true;
        let router = Arc::new(Router::new(link.clone(), catalog.clone(), has_schedules));
        let answers = link.subscribe(format!("{}.*", router.outbox.inbox)).await?;
        let session = Arc::new(Self {
            lease: Lease::take(&link).await?,
            first_pull: Mutex::new(link.env.now()),
            link,
            catalog,
            router: router.clone(),
            reports,
            runtime: Handle::current(),
            legacies: Mutex::default(),
            streams: streams.iter().map(|(purpose, it)| (*purpose, it.id().to_owned())).collect(),
            temporary: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            unsettled: Mutex::default(),
            feeds: Mutex::default(),
        });
        tokio::spawn(router.outbox.clone().receive(answers));
        tokio::spawn(async move { router.run().await });
        session.spawn(|it| async move { it.router.outbox.send_new().await });
        session.spawn(|it| async move { it.catalog.follow(announcements).await });
        session.spawn(|it| async move { it.lease.keep(&it.link).await });
        session.spawn(|it| async move { it.catalog.store_deferred().await });
        session.spawn(|it| async move { twins::watch(&it.link, &it.reports).await });
        session.spawn(|it| congestion::watch(it.link.clone()));
        Ok(session)
    }

    /// Starts work without which the session cannot go on. Its error or panic ends the session.
    pub(crate) fn spawn<F>(self: &Arc<Self>, work: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (task, loss) = (self.runtime.spawn(work(self.clone())), self.link.loss.clone());
        self.runtime.spawn(async move {
            match task.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => loss.set(error.to_string()),
                Err(panic) => loss.set(panic.to_string()),
            }
        });
    }

    /// Whether it is the oldest session of the namespace, which does the work that needs only one.
    pub(crate) fn is_oldest(&self) -> bool {
        self.catalog
            .view()
            .consumers(&self.streams[EXCHANGE])
            .next()
            .is_some_and(|it| it.1.owner == self.link.id)
    }

    pub(crate) fn new_feed(
        &self,
        queue: Arc<str>,
        queue_id: String,
        commands: UnboundedSender<Command>,
    ) -> Arc<Feed> {
        let (events, loss) = (self.reports.events.clone(), self.link.loss.clone());
        let (unsettled, held, is_stopped, has_settled, heir) = Default::default();
        let feed = Arc::new(Feed {
            queue,
            queue_id,
            commands,
            events,
            loss,
            unsettled,
            held,
            is_stopped,
            has_settled,
            heir,
        });
        let mut feeds = lock(&self.feeds);
        feeds.retain(|it| it.strong_count() > 0);
        feeds.push(Arc::downgrade(&feed));
        feed
    }

    pub(crate) fn feeds(&self) -> Vec<Arc<Feed>> {
        lock(&self.feeds)
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| !it.commands.is_closed())
            .collect()
    }

    /// Waits until the server has the settlements of this session for a queue.
    pub(crate) async fn flush(&self, queue: &str) {
        let mut tasks: Vec<_> = self
            .feeds()
            .iter()
            .filter(|it| *it.queue == *queue)
            .map(|it| it.commands.clone())
            .collect();
        tasks.extend(self.temporary(queue).map(|it| it.commands.clone()));
        let _late = timeout(MAX_FLUSH, join_all(tasks.iter().map(flush))).await;
    }

    pub(crate) fn temporary(&self, name: &str) -> Option<Arc<Temporary>> {
        lock(&self.temporary).get(name).filter(|it| !it.ended.is_cancelled()).cloned()
    }

    /// Returns a queue from the view. Fails if it is exclusive to another connection.
    pub(crate) fn known(
        &self,
        operation: &'static str,
        name: &str,
    ) -> Result<Option<Arc<KnownQueue>>> {
        let Some(known) = self.catalog.view().queue(name) else { return Ok(None) };
        match &known.record.owner {
            None => Ok(Some(known)),
            Some(owner) if *owner == self.link.id => Ok(self.temporary(name).map(|_| known)),
            Some(_) => {
                let why = "the queue is exclusive to another connection";
                Err(Error::new(ErrorKind::Locked, operation, why).with_context("queue", name))
            }
        }
    }

    /// As [`known`](Self::known), after all earlier settlements and changes.
    pub(crate) async fn look_up(
        &self,
        operation: &'static str,
        name: &str,
    ) -> Result<Option<Arc<KnownQueue>>> {
        self.flush(name).await;
        self.catalog.refresh().await?;
        self.known(operation, name)
    }

    /// Sends a stored message on to one queue.
    pub(crate) fn forward(
        &self,
        (parcel, origin): (Parcel, String),
        queue: &str,
        delay: Duration,
    ) -> Confirm {
        let (mut letter, confirm) = Letter::new(parcel, self.link.env.deadline(REQUEST_TIMEOUT));
        (letter.queue, letter.origin, letter.delay) = (Some(queue.to_owned()), Some(origin), delay);
        self.router.post(letter, None);
        confirm
    }
}

//! Brings the [inbox messages](crate::saga::format::inbox) to the sagas. Any instance serves all sagas of the store,
//! because that needs no function.
//!
//! A message is deleted by the commit that changes its saga. After any failure, it is due again when its lease ends.

mod children;
mod events;
mod tasks;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::{StreamExt, future::BoxFuture, stream};
use postrider_core::{ErrorKind, Escaped, Result};
use uuid::Uuid;

use crate::{
    saga::{
        client::SagaClient,
        engine::Awaited,
        format::{End, InboxMessage, StepAddress, inbox},
    },
    store::{BATCH, Changes, Duty, Expected, Item, ItemChange, ItemQuery, Scan, kinds::SAGA_MAIL},
    work_queue::{Tasks, step_task},
};

/// A commit also has the state of the saga, and its receipts.
pub(super) const ROUND: usize = BATCH - 10;
const CONCURRENCY: usize = 32;

/// For the signals behind one that finds no room. They follow as soon as that has moved.
const QUEUED_SIGNAL_INTERVAL: Duration = Duration::from_secs(10 * 60);

pub(super) struct InboxDelivery {
    client: SagaClient,
    tasks: Tasks,
}

/// The end of a step, and the messages that its delivery deletes.
struct Arrival {
    to: StepAddress,
    end: End,
    messages: Vec<String>,
    /// A message that a cancellation can replace. The end then no longer counts.
    replaceable: Option<Item>,
    /// The notice of a task. It stays if the task has ended again since it was read, for example after a redrive.
    notice: Option<Item>,
}

impl Arrival {
    fn new(to: StepAddress, end: End, message: String) -> Self {
        Self { to, end, messages: vec![message], replaceable: None, notice: None }
    }

    fn deletions(&self) -> impl Iterator<Item = ItemChange> {
        let unless_changed = self.replaceable.iter().chain(&self.notice).map(deletion_of_version);
        self.messages.iter().map(inbox::deletion).chain(unless_changed)
    }
}

/// Returns a deletion that conflicts if the message has changed since it was read.
fn deletion_of_version(message: &Item) -> ItemChange {
    inbox::deletion(&*message.key).expect(Expected::Version(message.version))
}

type Job<'a> = BoxFuture<'a, Result<Vec<Arrival>>>;

impl InboxDelivery {
    pub(super) fn new(client: SagaClient) -> Self {
        let tasks = Tasks::new(&client.store);
        Self { client: SagaClient { delivers_inbox: true, ..client }, tasks }
    }

    /// Returns the first error, after it has tried all messages.
    pub(super) async fn round(&self, duty: &Duty<'_>, items: Vec<Item>) -> Result<()> {
        let (mut jobs, mut signals, mut events) =
            (Vec::<Job<'_>>::new(), BTreeMap::<_, Vec<_>>::new(), Vec::new());
        let mut topics = BTreeSet::new();
        for item in items {
            if step_task::of_notice(&item.key).is_some() {
                jobs.push(Box::pin(self.notice(item)));
                continue;
            }
            match InboxMessage::from_item(&item) {
                Ok(InboxMessage::Signal(message)) => {
                    signals.entry(message.saga).or_default().push(item);
                }
                Ok(InboxMessage::Ended(to, end)) => {
                    jobs.push(Box::pin(async { Ok(vec![Arrival::new(to, end, item.key)]) }));
                }
                Ok(InboxMessage::CancelChild { child, by }) => {
                    jobs.push(Box::pin(self.cancel_child(item, child, by)));
                }
                Ok(InboxMessage::Watch(of, watch)) => {
                    jobs.push(Box::pin(self.watch(item, of, watch)));
                }
                Ok(InboxMessage::Wait(wait)) => jobs.push(Box::pin(self.wait(item, wait))),
                Ok(InboxMessage::Event(event)) => {
                    if topics.insert(event.topic) {
                        jobs.push(Box::pin(self.events(inbox::wait_prefix(event.topic))));
                    }
                    events.push((item, event.until));
                }
                Ok(InboxMessage::Fallback(fallback)) => jobs.push(Box::pin(async move {
                    self.client
                        .advance_fallback(&item.key, item.version, *fallback)
                        .await
                        .map(|()| Vec::new())
                })),
                Err(error) => duty.unreadable(&item.key, &error),
            }
        }
        jobs.extend(
            signals.into_iter().map(|(saga, items)| Box::pin(self.signals(saga, items)) as Job<'_>),
        );
        let mut result = self.deliver_all(jobs).await;
        // Otherwise a wait would miss its event.
        if result.is_ok() {
            let keep = |(item, until)| Box::pin(self.keep_event(item, until)) as Job<'_>;
            run(events.into_iter().map(keep).collect(), &mut result).await;
        }
        result
    }

    /// Brings a saga all that the store has for it, whether an instance has claimed that or not. Returns whether signals
    /// remain, because it has no room.
    pub(super) async fn collect(
        &self,
        saga_id: &str,
        run_id: Uuid,
        awaited: &Awaited,
    ) -> Result<bool> {
        let children = awaited.children.then(|| inbox::end_prefix(run_id));
        let tasks = awaited.tasks.then(|| step_task::notice_prefix(run_id));
        for prefix in children.into_iter().chain(tasks) {
            let mut pages = Scan::new(ItemQuery::new(SAGA_MAIL, ROUND).with_prefix(prefix), ROUND);
            while let Some(page) = pages.next(&*self.client.store).await? {
                let ends = page.into_iter().map(|item| Box::pin(self.end(item)) as Job<'_>);
                self.deliver_all(ends.collect()).await?;
            }
        }
        let events =
            |topic| Box::pin(self.events(inbox::own_wait_prefix(topic, run_id))) as Job<'_>;
        self.deliver_all(awaited.topics.iter().copied().map(events).collect()).await?;
        Ok(self.client.deliver_signals(saga_id, None).await?.has_more)
    }

    async fn end(&self, item: Item) -> Result<Vec<Arrival>> {
        if step_task::of_notice(&item.key).is_some() {
            return self.notice(item).await;
        }
        Ok(match InboxMessage::from_item(&item)? {
            InboxMessage::Ended(to, end) => vec![Arrival::new(to, end, item.key)],
            _ => Vec::new(),
        })
    }

    /// Returns the first error, after it has tried all jobs.
    async fn deliver_all(&self, jobs: Vec<Job<'_>>) -> Result<()> {
        let (mut by_saga, mut result) = (BTreeMap::<_, Vec<_>>::new(), Ok(()));
        for arrival in run(jobs, &mut result).await {
            by_saga.entry(arrival.to.saga.clone()).or_default().push(arrival);
        }
        let deliver = |all| Box::pin(self.deliver(all)) as Job<'_>;
        run(by_saga.into_values().map(deliver).collect(), &mut result).await;
        result
    }

    /// Adds ends to the state of their saga.
    async fn deliver(&self, mut arrivals: Vec<Arrival>) -> Result<Vec<Arrival>> {
        // A notice and its watch can both bring the same end, and a commit cannot expect the version of an item twice.
        let mut replaceable = BTreeSet::new();
        for arrival in &mut arrivals {
            arrival.replaceable.take_if(|it| !replaceable.insert(it.key.clone()));
        }
        while !arrivals.is_empty() {
            match self.try_deliver(&arrivals).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                delivered => return delivered.map(|()| Vec::new()),
            }
            arrivals = self.unless_replaced(arrivals).await?;
        }
        Ok(arrivals)
    }

    async fn unless_replaced(&self, arrivals: Vec<Arrival>) -> Result<Vec<Arrival>> {
        let mut valid = Vec::new();
        for mut arrival in arrivals {
            if let Some(read) = arrival.replaceable.take() {
                let current = self.client.store.item(SAGA_MAIL, &read.key).await?;
                // Otherwise only a claim has changed its version.
                let Some(current) = current.filter(|it| it.data == read.data) else { continue };
                arrival.replaceable = Some(current);
            }
            if let Some(read) = arrival.notice.take() {
                let current = self.client.store.item(SAGA_MAIL, &read.key).await?;
                arrival.notice = current.filter(|current| current.version == read.version);
            }
            valid.push(arrival);
        }
        Ok(valid)
    }

    async fn try_deliver(&self, arrivals: &[Arrival]) -> Result<()> {
        let mut deletions = Changes::new();
        let Some(mut open) = self.client.open(&arrivals[0].to.saga).await? else {
            deletions.items.extend(arrivals.iter().flat_map(Arrival::deletions));
            return self.client.store.commit(deletions).await;
        };
        let (run_id, before, mut topics) = (open.info.run_id(), open.info.clone(), BTreeSet::new());
        for arrival @ Arrival { to, end, .. } in arrivals {
            if to.run_id == run_id {
                if let Some((topic, _)) = end.seen {
                    topics.insert(topic);
                    continue;
                }
                open.has_new_result |= open.info.add_end(to.step, end.clone());
            }
            deletions.items.extend(arrival.deletions());
        }
        let mut unserved = Vec::new();
        for topic in topics {
            unserved
                .extend(self.assign_events(&mut open.info, topic, arrivals, &mut deletions).await?);
        }
        if open.info != before || !deletions.is_empty() {
            self.client.save(open, deletions).await?;
        }
        for message in unserved {
            self.again(message, None).await?;
        }
        Ok(())
    }

    async fn signals(&self, saga_id: String, mut claimed: Vec<Item>) -> Result<Vec<Arrival>> {
        let moved = self.client.deliver_signals(&saga_id, None).await?.moved;
        claimed.retain(|item| !moved.contains(&item.key));
        // The first one that remains has another version now, so it keeps its own time.
        for item in claimed {
            self.again(item, Some(self.client.now() + QUEUED_SIGNAL_INTERVAL)).await?;
        }
        Ok(Vec::new())
    }

    /// Sets when a message is due again, unless it has changed since it was read.
    async fn again(&self, item: Item, due: Option<DateTime<Utc>>) -> Result<()> {
        let put =
            ItemChange::put(SAGA_MAIL, item.key, item.data).expect(Expected::Version(item.version));
        self.commit_unless_changed(ItemChange { due, ..put }).await
    }

    /// Commits a change that expects a version, and ignores a conflict.
    async fn commit_unless_changed(&self, change: ItemChange) -> Result<()> {
        match self.client.store.commit(Changes::new().item(change)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(()),
            committed => committed,
        }
    }
}

/// Keeps an error in `result`.
async fn run(jobs: Vec<Job<'_>>, result: &mut Result<()>) -> Vec<Arrival> {
    let (mut jobs, mut arrivals) = (stream::iter(jobs).buffer_unordered(CONCURRENCY), Vec::new());
    while let Some(done) = jobs.next().await {
        match done {
            Ok(found) => arrivals.extend(found),
            Err(error) => {
                tracing::debug!(error = %Escaped(&error), "inbox message of a saga not delivered");
                *result = Err(error);
            }
        }
    }
    arrivals
}

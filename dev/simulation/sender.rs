//! Sends the items of the plan. A sender skips those that were due while it was down.

use std::{future::pending, sync::Arc};

use futures_util::future::join_all;
use postrider::{ErrorKind, PublishError, prelude::*, store::ItemChange};
use postrider_testkit::simulation::Process;
use tokio::time::sleep;

use crate::{
    history::{Answer, History, OnDrop, Role, Submission},
    messages::{Booked, Bulk, Chore, Job, JobV2, Moved, MovedV2, Numbered, Step},
    plan::{Feature, Item, Kind, SECOND},
    shop::Order,
};

/// The kind of the items that are committed with a message of the outbox. Their keys are the numbers of the plan.
pub(crate) const COMMITTED: &str = "committed";

struct Sender<'a> {
    history: &'a History,
    process: &'a Process,
    post: Postrider,
    without_store: Postrider,
}

pub(crate) async fn main(history: Arc<History>, process: Process) {
    let without_store = Postrider::new(process.transport());
    let post = Postrider::new(process.transport()).with_store(process.store());
    let sender = Sender { history: &history, process: &process, post, without_store };
    let own: Vec<_> = upcoming(&history).filter(|it| it.sender == index_of(&process)).collect();
    let others = own.iter().filter(|it| matches!(it.kind, Kind::Task | Kind::Call));
    let others: Vec<_> = others.map(|item| sender.send(item)).collect();
    let events = async {
        for item in own.iter().filter(|it| it.kind == Kind::Event) {
            sender.send(item).await;
        }
    };
    let sending = async {
        tokio::join!(join_all(others), events);
        pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = process.stopped() => {}
        () = sending => {}
    }
}

/// Only a client with the function can start a saga. Never returns.
pub(crate) async fn start_sagas(history: &History, process: &Process, post: &Postrider) {
    let sender = Sender { history, process, post: post.clone(), without_store: post.clone() };
    let is_own = |it: &&Item| {
        it.kind == Kind::Saga && it.number % history.plan.instances == index_of(process)
    };
    let sagas: Vec<_> = upcoming(history).filter(is_own).map(|item| sender.send(item)).collect();
    join_all(sagas).await;
    pending::<()>().await;
}

fn upcoming(history: &History) -> impl Iterator<Item = &Item> {
    let (now, sent) = (history.now(), history.facts().submissions.clone());
    history.plan.items.iter().filter(move |it| it.at >= now && !sent.contains_key(&it.number))
}

fn index_of(process: &Process) -> usize {
    let number = process.name().rsplit('-').next().and_then(|it| it.parse::<usize>().ok());
    number.expect("the name of an instance") - 1
}

impl Sender<'_> {
    async fn send(&self, item: &Item) {
        let Self { history, process, .. } = *self;
        sleep(item.at.saturating_sub(history.now())).await;
        let plan = &history.plan;
        let is_new = {
            let mut facts = history.facts();
            // An event is lost to a subscription that has never run.
            if facts.first_start.is_none() {
                return;
            }
            let is_new = facts.has_new_release()
                && (plan.has(Feature::Versioned) || plan.has(Feature::Renamed))
                && matches!(item.kind, Kind::Task | Kind::Event)
                && !item.has(Feature::Batched);
            let (began, process) = (history.now(), process.name().to_owned());
            let (ended, answer, cancellation) = (None, Answer::Unknown, None);
            let submission = Submission { began, ended, answer, is_new, process, cancellation };
            facts.submissions.insert(item.number, submission);
            is_new
        };
        let ended = OnDrop(|| self.update(item, |it| it.ended = Some(history.now())));
        let is_versioned = plan.has(Feature::Versioned);
        let answer = match item.kind {
            Kind::Task if item.has(Feature::Batched) => self.submit::<Bulk>(item).await,
            Kind::Task if !is_new => self.submit::<Job>(item).await,
            Kind::Task if is_versioned => self.submit::<JobV2>(item).await,
            Kind::Task => self.submit::<Chore>(item).await,
            Kind::Event if !is_new => self.publish::<Moved>(item).await,
            Kind::Event if is_versioned => self.publish::<MovedV2>(item).await,
            Kind::Event => self.publish::<Booked>(item).await,
            Kind::Call => Ok(self.call(item).await),
            Kind::Saga => {
                let id = item.number.to_string();
                let started = self.post.saga(id).start(&Order(item.number)).await;
                started.map(|_| Answer::Accepted(None)).map_err(PublishError::from)
            }
        };
        let answer = answer.unwrap_or_else(|error| match error {
            PublishError::Transport(error) if error.kind() == ErrorKind::Unknown => Answer::Unknown,
            PublishError::Transport(error) if error.is_retryable() => Answer::Refused,
            error => panic!("item {} cannot be sent: {error}", item.number),
        });
        self.update(item, |it| it.answer = answer.clone());
        drop(ended);
        if let (true, Answer::Accepted(Some(id))) = (item.has(Feature::Cancelled), answer) {
            sleep(item.cancel_after).await;
            let tasks = self.post.tasks().await.expect("a store");
            if let Ok(outcome) = tasks.cancel(&id.into()).await {
                self.update(item, |it| it.cancellation = Some((outcome, history.now())));
            }
        }
    }

    fn update(&self, item: &Item, change: impl FnOnce(&mut Submission)) {
        change(self.history.facts().submissions.get_mut(&item.number).expect("a submission"));
    }

    async fn submit<T: Numbered + Task>(&self, item: &Item) -> Result<Answer, PublishError> {
        let (task, options) = (T::of(item), options(item));
        let id = if item.has(Feature::Outbox) {
            let (id, changes) = self.post.submit_on_commit(&task, options).await?;
            self.commit(item, changes).await?;
            id
        } else {
            let post = if item.lacks_store { &self.without_store } else { &self.post };
            post.submit_with(&task, options).await?
        };
        Ok(Answer::Accepted(Some(id.to_string())))
    }

    async fn publish<E: Numbered + Event>(&self, item: &Item) -> Result<Answer, PublishError> {
        if item.has(Feature::Outbox) {
            self.commit(item, self.post.publish_on_commit(&E::of(item)).await?).await?;
            return Ok(Answer::Accepted(None));
        }
        Ok(Answer::Accepted(Some(self.post.publish(&E::of(item)).await?.to_string())))
    }

    async fn commit(&self, item: &Item, changes: Changes) -> postrider::Result<()> {
        let row = ItemChange::put(COMMITTED, item.number.to_string(), "");
        self.post.commit(changes.item(row)).await
    }

    async fn call(&self, item: &Item) -> Answer {
        for _ in 0..4 {
            let options = CallOptions::default().with_timeout(4 * SECOND);
            let options = options.with_idempotency_key(item.number.to_string());
            if let Ok(run) = self.post.call_with(&Step(item.number, Role::Call), options).await {
                return Answer::Replied(run);
            }
            sleep(SECOND).await;
        }
        Answer::Unknown
    }
}

fn options(item: &Item) -> SubmitOptions {
    let key = item.customer.to_string();
    let add = |options: SubmitOptions, feature: &Feature| match feature {
        Feature::Stored => options.stored(),
        Feature::Delayed => options.with_delay(item.delay),
        Feature::Expiring => options.with_ttl(item.ttl.expect("a time to live")),
        Feature::Unique => options.unique(key.clone()),
        Feature::UntilStarted => options.unique_until_started(key.clone()),
        Feature::Debounced => options.debounce(key.clone(), SECOND / 2, 3 * SECOND),
        _ => options,
    };
    item.options.iter().fold(SubmitOptions::default(), add)
}

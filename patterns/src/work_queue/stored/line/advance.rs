//! The duty that starts the next command of each line. Any number of relays can run it, for all tenants.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use postrider_core::{Error, ErrorKind, Result, Transport, sync::lock};
use tokio::{
    sync::mpsc::{self, UnboundedSender},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    handing::{Handover, News, Running},
    steps::{Followed, Step, Steps},
};
use crate::{
    background::Conflicts,
    store::{BATCH, Changes, Duty, ItemChange, ItemQuery, Next, Store, kinds::LINE_CHECK},
    work_queue::stored::{merger::rest_after, records::Records},
};

const LEASE: Duration = Duration::from_secs(10);

pub(crate) struct Lines {
    steps: Steps,
    /// The lines that it [follows](Self::follow), each with the checks that were claimed since its last step. A step of the duty
    /// would only conflict with the next one there.
    followed: Mutex<BTreeMap<Uuid, Vec<String>>>,
}

impl Lines {
    pub(crate) fn new(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) -> Self {
        let (records, transport) = (Records::new(store, transport.env()), Arc::clone(transport));
        Self { steps: Steps { records, transport }, followed: Mutex::default() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        let duty = Duty::new(&self.steps.records.store, LINE_CHECK).prompt();
        let (handed, mut to_follow) = mpsc::unbounded_channel();
        let following = async {
            let mut lines = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some((line, running)) = to_follow.recv() => lines.push(self.follow(line, running)),
                    Some(()) = lines.next() => {}
                }
            }
        };
        let never = CancellationToken::new();
        join(duty.run(&never, || self.round(&duty, &handed)).boxed(), following.boxed()).await;
    }

    async fn round(
        &self,
        duty: &Duty<'_>,
        handed: &UnboundedSender<(Uuid, Running)>,
    ) -> Result<Next> {
        let env = self.steps.store().env();
        let began = env.now();
        // Most programs have no lines, and a claim would be a write after each of their commits.
        if self.steps.store().items(&ItemQuery::new(LINE_CHECK, 1)).await?.is_empty() {
            rest_after(began).await;
            return Ok(Next::Idle);
        }
        let due = duty.claim(None, env.new_id(), LEASE, BATCH).await?;
        let next = Next::now_if(due.len() == BATCH);
        let mut lines = BTreeMap::<Uuid, Vec<String>>::new();
        for check in due {
            let line = check.key.split('/').next().and_then(|line| line.parse().ok());
            let line = line
                .ok_or_else(|| Error::new(ErrorKind::Invalid, "decode", "the key names no line"));
            if let Some(line) = duty.readable(&check, line) {
                match lock(&self.followed).get_mut(&line) {
                    Some(checks) => checks.push(check.key),
                    None => lines.entry(line).or_default().push(check.key),
                }
            }
        }
        let advances = lines.iter().map(|(line, checks)| async move {
            match self.advance(*line, checks, None).await {
                // One line must not delay the others.
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    checks.iter().for_each(|check| duty.unreadable(check, &error));
                }
                advanced => {
                    if let Some(running) = advanced? {
                        lock(&self.followed).insert(*line, Vec::new());
                        let _lives_as_long = handed.send((*line, running));
                    }
                }
            }
            Ok(())
        });
        join_all(advances).await.into_iter().collect::<Result<()>>().map(|()| next)
    }

    /// Moves a line on for as long as its commands can be handed over. After a failure, its checks become due again.
    async fn follow(&self, line: Uuid, first: Running) {
        let mut running = Some(first);
        loop {
            let checks = {
                let mut followed = lock(&self.followed);
                let checks = followed.get_mut(&line).map(mem::take).unwrap_or_default();
                if running.is_none() && checks.is_empty() {
                    followed.remove(&line);
                    return;
                }
                checks
            };
            running = match running {
                Some(running) => self.accompany(line, running, &checks).await,
                None => self.advance(line, &checks, None).await.ok().flatten(),
            };
        }
    }

    /// Waits for news of a handed command, and makes the step that follows. Returns the command that runs then.
    async fn accompany(
        &self,
        line: Uuid,
        mut running: Running,
        checks: &[String],
    ) -> Option<Running> {
        let (mut successor, is_offered) = (None, running.offer.is_some());
        if let Some(mut offer) = running.offer.take()
            && let Ok(Step(changes, handover)) =
                self.steps.next(line, Some((&running.id, News::Ending))).await
            && !changes.is_empty()
        {
            *offer = Some(without_checks(changes, checks));
            successor = handover.map(Handover::later);
        }
        let news = running.news().await;
        // After a renewal, the checks are newer than the step, and a successor is left to the end of its lease.
        if news == News::Continued && is_offered {
            return successor.map(|next| self.start(next));
        }
        let next = self.advance(line, checks, Some((&running.id, news))).await.ok().flatten();
        next.or((news == News::Running).then_some(running))
    }

    /// Makes one step, and deletes the `checks` that have asked for it.
    async fn advance(
        &self,
        line: Uuid,
        checks: &[String],
        followed: Followed<'_>,
    ) -> Result<Option<Running>> {
        let (store, mut conflicts) = (self.steps.store(), Conflicts::new());
        loop {
            let Step(changes, handover) = self.steps.next(line, followed).await?;
            match store.commit(without_checks(changes, checks)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    sleep(conflicts.next_delay(&store.env()).ok_or(error)?).await;
                }
                committed => return committed.map(|()| handover.map(|it| self.start(it))),
            }
        }
    }

    fn start(&self, handover: Handover) -> Running {
        handover.start(&*self.steps.transport, &self.steps.records.store)
    }
}

/// Adds the deletion of those checks that the changes do not write.
fn without_checks(changes: Changes, checks: &[String]) -> Changes {
    let is_unchanged = |key: &&String| changes.items.iter().all(|item| item.key != **key);
    let done = checks.iter().filter(is_unchanged).map(|key| ItemChange::delete(LINE_CHECK, key));
    let done = done.fold(Changes::new(), Changes::item);
    changes.and(done)
}

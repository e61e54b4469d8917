//! Finds out up to which time the published events have reached the store. A deadline waits for that, so that it does not beat
//! an event that was on its way, in the outbox or in the queue of the subscription.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Capability, QueueInfo, Result};
use tokio::{sync::Mutex, time::timeout};

use super::instance::Instance;
use crate::{
    consumer::Obstacle,
    middleware::Defaults,
    outbox::OutboxStatus,
    saga::format::{decode, inbox},
    store::{OutboxQuery, Tenant, kinds::SAGA_RECEIPT},
};

/// The wait of a deadline is a problem after so long while no event is taken in, and after so long in all.
const MAX_STANDSTILL: TimeDelta = TimeDelta::seconds(90);
const MAX_WAIT: TimeDelta = TimeDelta::minutes(15);

/// The time for events that a consumer holds, if the broker cannot show that they are gone. It grows with the delay of the
/// deadline, because after an outage they wait for their retries.
const MIN_GRACE: TimeDelta = TimeDelta::milliseconds(500);
const MAX_GRACE: TimeDelta = TimeDelta::seconds(10);

/// The time between two looks.
const MIN_PAUSE: TimeDelta = TimeDelta::milliseconds(50);
const MAX_PAUSE: TimeDelta = TimeDelta::seconds(5);

/// After this time without a look, the sagas that needed a search have gone elsewhere.
const ABANDONED: TimeDelta = TimeDelta::seconds(30);

/// It outlasts the pause between two looks.
const REPORT_TIME: Duration = Duration::from_secs(15);

const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
const OUTBOX_PAGE: usize = 20;

/// Shared by the sagas of an instance, so that many deadlines need few looks.
#[derive(Debug)]
pub(super) struct Intake {
    queues: Vec<String>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    known_until: DateTime<Utc>,
    looked_at: DateTime<Utc>,
    search: Option<Search>,
}

/// Follows the events that were published before it began.
#[derive(Debug)]
struct Search {
    began: DateTime<Utc>,
    grace: TimeDelta,
    /// When they had left the outbox, and then the queues.
    relayed_at: Option<DateTime<Utc>>,
    fetched_at: Option<DateTime<Utc>>,
    /// The first message of the outbox and the last offered event, and since when these are the same.
    position: (Option<u64>, Option<DateTime<Utc>>),
    moved_at: DateTime<Utc>,
}

pub(super) enum TakenIn {
    /// All events that were published until this time.
    Until(DateTime<Utc>),
    /// Ask again after this pause.
    NotYet(TimeDelta),
}

impl Intake {
    pub(super) fn new(queues: Vec<String>) -> Self {
        Self { queues, state: Mutex::default() }
    }
}

impl Instance {
    /// Returns whether the events that were published until `time` have been offered.
    pub(super) async fn taken_in(&self, time: DateTime<Utc>) -> Result<TakenIn> {
        if self.intake.queues.is_empty()
            || !self.transport.capabilities().has(Capability::QueueCounts)
        {
            return Ok(TakenIn::Until(self.env.timestamp()));
        }
        let mut state = self.intake.state.lock().await;
        let now = self.env.timestamp();
        let idle = (now - state.looked_at).abs();
        if state.known_until < time && idle >= MIN_PAUSE {
            // An error of the store ends the search, because it has stopped the subscription too.
            let earlier = state.search.take().filter(|_| idle < ABANDONED);
            let mut search = earlier.unwrap_or_else(|| Search::new(time, now));
            let is_done = self.look(&mut search, now).await?;
            if !is_done && search.is_overdue(now) {
                self.report_standstill(&search);
            }
            state.looked_at = now;
            if is_done { state.known_until = search.began } else { state.search = Some(search) }
        }
        if state.known_until >= time {
            return Ok(TakenIn::Until(state.known_until));
        }
        let waited = state.search.as_ref().map(|it| now - it.began).unwrap_or_default();
        Ok(TakenIn::NotYet((waited / 4).clamp(MIN_PAUSE, MAX_PAUSE)))
    }

    fn report_standstill(&self, search: &Search) {
        let place = if search.relayed_at.is_some() { "this queue" } else { "the outbox" };
        let reason = format!(
            "the deadlines of sagas wait for earlier events in {place}, which may have to win against them"
        );
        let obstacle = Obstacle { queue: self.intake.queues.join(", "), reason };
        self.counters.obstacles.add_until(obstacle, self.env.deadline(REPORT_TIME));
    }

    /// Returns whether the search is done.
    async fn look(&self, search: &mut Search, now: DateTime<Utc>) -> Result<bool> {
        if search.relayed_at.is_none()
            && let Some(first) = self.outbox_before(search.began).await?
        {
            search.move_to((Some(first), None), now);
            return Ok(false);
        }
        let relayed_at = *search.relayed_at.get_or_insert(now);
        let (mut is_fetched, mut is_settled, mut offered) = (true, true, Vec::new());
        for queue in &self.intake.queues {
            let info = timeout(COUNT_TIMEOUT, self.transport.queue_info(queue)).await;
            let info = info.ok().and_then(Result::ok).map(|it| it.unwrap_or(QueueInfo::new(0, 0)));
            let held = |it: &QueueInfo| it.unsettled.or((it.consumers == 0).then_some(0));
            let in_flight = info.filter(|it| it.ready == 0).map(|it| held(&it));
            if in_flight != Some(Some(0)) {
                is_settled = false;
                is_fetched &= in_flight == Some(None);
                offered.push(self.last_offered(queue).await?);
            }
        }
        // A busy queue is never empty, but it has passed the time when it offers later events.
        let offered = offered.into_iter().min().flatten();
        search.move_to((None, offered), now);
        search.fetched_at = search.fetched_at.or(is_fetched.then_some(now));
        Ok(is_settled
            || offered > Some(relayed_at + search.grace)
            || search.fetched_at.is_some_and(|at| now >= at + search.grace))
    }

    /// Returns the ID of the first message in the outbox, if that may have an event from before `time`.
    async fn outbox_before(&self, time: DateTime<Utc>) -> Result<Option<u64>> {
        let query = OutboxQuery::new([self.lanes.tenant.clone(), Tenant::default()], OUTBOX_PAGE);
        let page = self.store.outbox(&query).await?;
        let events = Defaults::of(&self.transport).naming.event_exchange();
        let may_have_event = page.iter().zip(1..).any(|(it, number)| {
            it.message.envelope().is_ok_and(|envelope| {
                (envelope.address.exchange_name() == events || number == OUTBOX_PAGE)
                    && OutboxStatus::created_at(&envelope.message).is_some_and(|at| at <= time)
            })
        });
        Ok(page.first().filter(|_| may_have_event).map(|it| it.message.id))
    }

    async fn last_offered(&self, queue: &str) -> Result<Option<DateTime<Utc>>> {
        let key = inbox::intake_key(&self.lanes.tenant, queue);
        self.store.item(SAGA_RECEIPT, &key).await?.map(|it| decode(&key, &it.data)).transpose()
    }
}

impl Search {
    fn new(time: DateTime<Utc>, now: DateTime<Utc>) -> Self {
        Self {
            began: now,
            grace: (now - time).clamp(MIN_GRACE, MAX_GRACE),
            relayed_at: None,
            fetched_at: None,
            position: (None, None),
            moved_at: now,
        }
    }

    fn move_to(&mut self, position: (Option<u64>, Option<DateTime<Utc>>), now: DateTime<Utc>) {
        if position != self.position {
            (self.position, self.moved_at) = (position, now);
        }
    }

    fn is_overdue(&self, now: DateTime<Utc>) -> bool {
        now - self.moved_at >= MAX_STANDSTILL || now - self.began >= MAX_WAIT
    }
}

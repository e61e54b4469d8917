//! Wakes the subscribers when a user's transaction that has applied changes has ended. No driver reports that to the store.

use std::{sync::Arc, time::Duration};

use postrider_core::Env;
use postrider_patterns::store::{Pace, Topics};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::{database::Database, wake_ups::Announcer};

/// The polls find the changes of further transactions, and of those that stay open for longer.
const MAX_OPEN: usize = 1_024;
const MAX_AGE: Duration = Duration::from_secs(10);
/// A transaction is checked again after a quarter of its age, and at least at the pace of wake-ups.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The time between two checks under a steady load.
const INTERVAL: Duration = Duration::from_millis(10);

/// A transaction that was rolled back counts as visible too.
const ENDED: &str = "select pg_visible_in_snapshot(id::xid8, pg_current_snapshot())
    from unnest($1) with ordinality as open(id, number) order by number";

#[derive(Debug)]
struct Open {
    id: String,
    topics: Topics,
    since: Instant,
}

/// The handle of a task that ends when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Ends(mpsc::Sender<Open>);

impl Ends {
    pub(crate) fn start(database: Arc<Database>, announcer: Arc<Announcer>) -> Self {
        let (sender, joined) = mpsc::channel(MAX_OPEN);
        tokio::spawn(run(database, announcer, joined));
        Self(sender)
    }

    pub(super) fn watch(&self, id: String, topics: Topics) {
        let _left_to_polls = self.0.try_send(Open { id, topics, since: Env::system().now() });
    }
}

async fn run(database: Arc<Database>, announcer: Arc<Announcer>, mut joined: mpsc::Receiver<Open>) {
    let mut open = Vec::<Open>::new();
    let mut pace = Pace::default();
    loop {
        let pause = open
            .last()
            .map_or(Duration::MAX, |last| (last.since.elapsed() / 4).min(Pace::WAKE_UPS));
        match timeout(pause.max(MIN_PAUSE), joined.recv_many(&mut open, MAX_OPEN)).await {
            Ok(0) => return,
            // The commit of a new one is usually on its way.
            Ok(_) => sleep(pace.delay(INTERVAL).max(MIN_PAUSE / 2)).await,
            Err(_elapsed) => {}
        }
        open.extend(std::iter::from_fn(|| joined.try_recv().ok()).take(MAX_OPEN));
        open.drain(..open.len().saturating_sub(MAX_OPEN));
        let ids: Vec<_> = open.iter().map(|transaction| &*transaction.id).collect();
        // Other calls report an outage.
        let rows = database.query(ENDED, &[&ids]).await.unwrap_or_default();
        let mut has_ended = rows.iter().map(|row| row.get::<_, bool>(0));
        let mut topics = Topics::default();
        open.retain(|transaction| {
            let has_ended = has_ended.next().unwrap_or(true);
            if has_ended {
                topics |= transaction.topics;
            }
            !has_ended && transaction.since.elapsed() < MAX_AGE
        });
        announcer.announce(topics);
    }
}

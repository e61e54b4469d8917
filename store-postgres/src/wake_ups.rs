//! Exchanges wake-ups with other processes, through a channel that has the name of the schema.
//!
//! A `NOTIFY` within a commit would let only one transaction of the server wait for the disk at a time. So a statement of its own
//! follows the commit. That one writes nothing, and does not wait for the disk.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use postrider_core::{Env, Escaped};
use postrider_patterns::store::{Pace, Subscribers, Topics, WakeUps};
use postrider_postgres::{Failure, PING_INTERVAL};
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::database::Database;

/// The pauses between attempts to listen. Polling covers them.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Wakes the subscribers of this process and of all others.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    own: Subscribers,
    others: Subscribers,
}

impl Announcer {
    pub(crate) fn announce(&self, topics: Topics) {
        self.own.wake(topics);
        self.others.wake(topics);
    }
}

/// The tasks end when it is dropped.
#[derive(Debug)]
pub(crate) struct Channel {
    pub(crate) announcer: Arc<Announcer>,
    database: Arc<Database>,
    /// Lets this store ignore its own notifications.
    sender: String,
    runtime: Handle,
    _sending: JoinSet<Infallible>,
    /// A command that waits for nothing needs no connection to listen on.
    listening: OnceLock<JoinSet<Infallible>>,
}

impl Channel {
    pub(crate) fn open(database: Arc<Database>) -> Self {
        let announcer = Arc::<Announcer>::default();
        let sender = format!("{:x}", Env::system().random());
        let mut sending = JoinSet::new();
        let outgoing = announcer.others.subscribe(Topics::ALL);
        sending.spawn(send(Arc::clone(&database), outgoing, sender.clone()));
        let runtime = Handle::current();
        Self { announcer, database, sender, runtime, _sending: sending, listening: OnceLock::new() }
    }

    pub(crate) fn subscribe(&self, topics: Topics) -> WakeUps {
        let wake_ups = self.announcer.own.subscribe(topics);
        self.listening.get_or_init(|| {
            let listener = Listener {
                database: Arc::clone(&self.database),
                announcer: Arc::clone(&self.announcer),
                sender: self.sender.clone(),
            };
            let mut task = JoinSet::new();
            task.spawn_on(listener.run(), &self.runtime);
            task
        });
        wake_ups
    }
}

async fn send(database: Arc<Database>, mut outgoing: WakeUps, sender: String) -> Infallible {
    let mut pace = Pace::default();
    loop {
        let payload = format!("{sender} {:x}", outgoing.next().await.to_bits());
        let sql = "select from pg_notify('postrider', $1)";
        if let Err(failure) = database.query(sql, &[&payload]).await {
            tracing::debug!(error = %Escaped(&failure.explain("notify")), "other processes not woken");
        }
        let pause = pace.delay(Pace::WAKE_UPS);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

struct Listener {
    database: Arc<Database>,
    announcer: Arc<Announcer>,
    sender: String,
}

impl Listener {
    async fn run(self) -> Infallible {
        let mut pause = MIN_PAUSE;
        loop {
            // A pooler would leave the session to another client. The store polls more often instead.
            if self.database.is_pooled() {
                sleep(MAX_PAUSE).await;
                continue;
            }
            match self.listen().await {
                Ok(()) => pause = MIN_PAUSE,
                Err(failure) => {
                    tracing::debug!(error = %Escaped(&failure.explain("listen")), "wake-ups not received; polling");
                    pause = (2 * pause).min(MAX_PAUSE);
                }
            }
            sleep(pause).await;
        }
    }

    /// Returns when the connection has ended, or another server has taken over.
    async fn listen(&self) -> Result<(), Failure> {
        let _permit = self.database.reserve_connection().await?;
        let connection = self.database.connect().await?;
        if connection.backend.is_none() {
            return Ok(());
        }
        let silent = |_| Failure::Lost("PostgreSQL does not respond".to_owned());
        let listen = self.database.schema.rewrite("listen postrider");
        timeout(MAX_PAUSE, connection.client.batch_execute(&listen)).await.map_err(silent)??;
        self.announcer.own.wake(Topics::ALL);
        while self.database.is_usable(&connection) {
            match timeout(PING_INTERVAL, connection.notification()).await {
                Ok(Some(notification)) => self.receive(notification.payload()),
                Ok(None) => break,
                // A firewall can drop the traffic of a connection without closing it.
                Err(_elapsed) => timeout(MAX_PAUSE, connection.client.batch_execute(""))
                    .await
                    .map_err(silent)??,
            }
        }
        Ok(())
    }

    fn receive(&self, payload: &str) {
        let (sender, bits) = payload.split_once(' ').unwrap_or_default();
        if sender != self.sender {
            let topics = u64::from_str_radix(bits, 16).map_or(Topics::ALL, Topics::from_bits);
            self.announcer.own.wake(topics);
        }
    }
}

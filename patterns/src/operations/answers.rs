//! Asks the running instances for their snapshots.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Message, Publisher, PublisherOptions, Result};
use tokio::time::{Instant, timeout_at};

use crate::{
    io::{BroadcastEvent, BroadcastListener, Need},
    service::{
        ServiceSnapshot,
        remote::wire::{Link, Survey, decode},
    },
};

/// Of all answers to one survey.
const MAX_BYTES: usize = 32 * 1024 * 1024;

/// The number of instances is read again after this silence, because one may have stopped.
const RECOUNT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Answers {
    /// By service and instance.
    pub(super) snapshots: BTreeMap<(String, String), ServiceSnapshot>,
    /// The reason for each answer that was ignored.
    pub(super) unreadable: Vec<String>,
    /// The instances that the broker has counted.
    connected: Option<usize>,
    bytes: usize,
}

impl Answers {
    fn count(&self) -> usize {
        self.snapshots.len() + self.unreadable.len()
    }

    pub(super) const fn is_counted(&self) -> bool {
        self.connected.is_some()
    }

    /// The number of connected instances that have not answered.
    pub(super) fn silent(&self) -> usize {
        self.connected.unwrap_or_default().saturating_sub(self.count())
    }

    fn add(&mut self, message: &Message) {
        let snapshot = match decode::<ServiceSnapshot>(message) {
            Ok(snapshot) if snapshot.version == 0 => Err("it is no snapshot".to_owned()),
            Ok(_) if self.bytes > MAX_BYTES => Err("the answers are too large together".to_owned()),
            decoded => decoded.map_err(|error| error.to_string()),
        };
        match snapshot {
            Ok(snapshot) => {
                self.bytes += message.body.len();
                let key = (snapshot.service.clone(), snapshot.instance.clone());
                self.snapshots.insert(key, snapshot);
            }
            Err(reason) => self.unreadable.push(reason),
        }
    }
}

/// The queue in which a tool receives answers.
#[derive(Debug)]
pub(super) struct Surveyor {
    link: Link,
    id: String,
    listener: BroadcastListener,
    pub(super) publisher: Arc<dyn Publisher>,
}

impl Surveyor {
    pub(super) async fn open(link: &Link) -> Result<Self> {
        let Link { transport, naming } = link;
        Need::OPERATIONS.check(&**transport)?;
        let id = transport.env().new_id().to_string();
        let (queue, topology) = link.tool_topology(&id);
        let listener = BroadcastListener::start(transport, naming, topology, &queue).await?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        Ok(Self { link: link.clone(), id, listener, publisher })
    }

    /// Returns when all connected instances have answered, or at `deadline`. Cancellation safe.
    pub(super) async fn ask(
        &mut self,
        changed: Option<&str>,
        deadline: Instant,
    ) -> Result<Answers> {
        let mut answers = Answers::default();
        timeout_at(deadline, self.collect(changed, &mut answers)).await.unwrap_or(Ok(()))?;
        Ok(answers)
    }

    async fn collect(&mut self, changed: Option<&str>, answers: &mut Answers) -> Result<()> {
        let env = self.link.transport.env().clone();
        let round = env.new_id().to_string();
        let survey = Survey { tool: self.id.clone(), changed: changed.map(str::to_owned) };
        let request = self.link.survey(&survey, &round);
        let request =
            request.map_err(|error| Error::new(ErrorKind::Invalid, "survey", error.to_string()))?;
        loop {
            let expected = self.count_instances().await?;
            let is_news = answers.connected.is_none_or(|before| expected > before);
            answers.connected = Some(expected);
            if answers.silent() == 0 {
                return Ok(());
            }
            // Also for an instance that has started since. The queue of one on a dead node would delay the confirm.
            if is_news {
                drop(self.publisher.send(request.clone()).await?);
            }
            let recount_at = env.deadline(RECOUNT_INTERVAL);
            while answers.silent() > 0
                && let Ok(event) = timeout_at(recount_at, self.listener.next()).await
            {
                let closed = || Error::new(ErrorKind::Closed, "survey", "the transport was closed");
                if let BroadcastEvent::Message(answer) = event.ok_or_else(closed)?
                    && answer.message.correlation_id.as_deref() == Some(&round)
                {
                    answers.add(&answer.message);
                }
            }
        }
    }

    async fn count_instances(&self) -> Result<usize> {
        let queue = self.link.presence_queue();
        let Some(info) = self.link.transport.queue_info(&queue).await? else {
            let error = Error::new(ErrorKind::NotFound, "survey", "the queue was deleted");
            return Err(error.with_context("queue", queue));
        };
        Ok(info.consumers as usize)
    }
}

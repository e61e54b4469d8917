//! Keeps the parts of an instance paused while their markers exist in the broker.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream::BoxStream};
use postrider_core::{ConnectionState, Escaped, TransportEvent};
use tokio::{sync::Mutex, time::timeout};

use super::wire::Link;
use crate::{
    consumer::PauseSwitch,
    service::{Problem, ProblemKind, Severity},
};

/// After this time without an answer, a part goes on as before, so that a broken marker stops no service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How often markers are read while a part is paused or a lookup has failed, in case a notice is lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The switches of all parts. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::service) struct Pauses {
    service: Arc<str>,
    parts: Arc<[(String, PauseSwitch)]>,
    /// Locked during lookups, so that an old answer cannot replace a newer one. Whether a lookup must be repeated.
    reading: Arc<Mutex<bool>>,
}

impl Pauses {
    /// `parts` are names, each with the reason why that part cannot be paused.
    pub(in crate::service) fn new(
        service: &str,
        parts: impl Iterator<Item = (String, Option<&'static str>)>,
    ) -> Self {
        let parts = parts.map(|(name, refusal)| {
            let switch = PauseSwitch::default();
            if let Some(reason) = refusal {
                switch.refuse(reason);
            }
            (name, switch)
        });
        Self { service: service.into(), parts: parts.collect(), reading: Arc::default() }
    }

    pub(in crate::service) fn switch(&self, part: &str) -> PauseSwitch {
        let found = self.parts.iter().find(|(name, _)| name == part);
        found.map(|(_, switch)| switch.clone()).unwrap_or_default()
    }

    pub(in crate::service) fn problems(&self) -> impl Iterator<Item = Problem> {
        let paused = self.parts.iter().filter(|(_, switch)| switch.is_paused());
        paused.map(|(part, _)| Problem::paused(part))
    }

    pub(super) fn doubt(&self) {
        self.parts.iter().for_each(|(_, switch)| switch.doubt());
    }

    /// Waits until it is known of each part whether it is paused. Cancellation safe.
    pub(super) async fn known(&self) {
        for (_, switch) in &*self.parts {
            switch.allows().await;
        }
    }

    /// Looks up all markers. Cancellation safe.
    pub(super) async fn read(&self, link: &Link) {
        self.read_markers(link, true).await;
    }

    /// RabbitMQ logs an error for each missing marker, so those of open parts are read only for a reason.
    async fn read_markers(&self, link: &Link, all: bool) {
        let mut must_repeat = self.reading.lock().await;
        let all = all || *must_repeat;
        let parts = self.parts.iter();
        let parts = parts.filter(|(_, it)| it.refusal().is_none() && (all || !it.is_open()));
        let lookups = parts.map(|(part, switch)| self.look_up(link, part, switch));
        *must_repeat = join_all(lookups).await.contains(&false);
    }

    /// Returns false if the lookup should be repeated.
    async fn look_up(&self, link: &Link, part: &str, switch: &PauseSwitch) -> bool {
        let marker = link.pause_marker(&self.service, part).name;
        let is_final = match timeout(LOOKUP_TIMEOUT, link.transport.queue_info(&marker)).await {
            Ok(Ok(found)) => {
                match (switch.set(found.is_some()), found) {
                    (true, Some(_)) => tracing::warn!(part, "part paused by an operator"),
                    (true, None) => tracing::info!(part, "part resumed"),
                    (false, _) => {}
                }
                return true;
            }
            Ok(Err(error)) => {
                tracing::debug!(part, error = %Escaped(&error), "pause not looked up");
                !error.is_retryable()
            }
            Err(_elapsed) => false,
        };
        // Otherwise the markers are read when the connection is restored.
        if link.transport.health().state != ConnectionState::Reconnecting {
            switch.set(switch.is_paused());
        }
        is_final
    }

    /// Reads the markers now, and after each lost connection. Never completes.
    pub(super) async fn follow(&self, link: &Link, events: BoxStream<'static, TransportEvent>) {
        let (changes, mut changed) = tokio::sync::watch::channel(());
        // Beside the lookups, so that a slow one does not delay the doubt.
        let noticing = events.for_each(|event| {
            match event {
                TransportEvent::Lost { .. } | TransportEvent::Missed { .. } => {
                    self.doubt();
                    changes.send_replace(());
                }
                TransportEvent::Restored { .. } => changes.send_replace(()),
                _ => {}
            }
            async {}
        });
        let reading = async {
            let mut has_changed = true;
            loop {
                self.read_markers(link, has_changed).await;
                has_changed = timeout(CHECK_INTERVAL, changed.changed()).await.is_ok();
            }
        };
        tokio::join!(noticing, reading);
    }
}

impl Problem {
    pub(crate) fn paused(part: &str) -> Self {
        let message = format!("{part} is paused by an operator");
        Self::new(Severity::Notice, ProblemKind::Paused, message).of_part(part)
    }
}

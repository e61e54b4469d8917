//! The last step of a stop: waiting until the broker has what the stopped parts have sent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::join_all, stream::BoxStream};
use postrider_core::{Env, Escaped, Transport, TransportEvent};
use tokio::{
    task::unconstrained,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::StopReport;
use crate::io::connection_key;

/// How long the broker has at least, also after the deadline. Otherwise one late handler would repeat the work of others.
const MIN_TIME: Duration = Duration::from_secs(2);

/// How long the broker has after a second signal.
const HURRIED_TIME: Duration = Duration::from_millis(500);

/// Watches the transports of a stop.
pub(crate) struct Flush(Vec<Watched>);

struct Watched {
    transport: Arc<dyn Transport>,
    events: BoxStream<'static, TransportEvent>,
}

impl Flush {
    /// Call it before a consumer is dropped. Transports with the same connection are flushed once.
    pub(crate) fn begin(transports: impl IntoIterator<Item = Arc<dyn Transport>>) -> Self {
        let mut connections = BTreeSet::new();
        let watched = transports
            .into_iter()
            .filter(|it| it.flush_pending(Duration::ZERO).is_some())
            .filter(|it| connections.insert(connection_key(&**it)))
            .map(|transport| Watched { events: transport.events(), transport });
        Self(watched.collect())
    }

    /// Runs the stop of a pattern that is no part of a service, and completes its report.
    pub(crate) async fn after(
        self,
        deadline: Duration,
        stop: impl Future<Output = StopReport>,
    ) -> StopReport {
        let end = Env::system().deadline(deadline);
        let mut report = stop.await;
        report.unconfirmed = self.finish(end, report.finished > 0, &CancellationToken::new()).await;
        report
    }

    /// Returns and logs what the brokers may lack. `has_finished` is whether a handler has ended during the stop.
    pub(crate) async fn finish(
        self,
        end: Instant,
        has_finished: bool,
        hurry: &CancellationToken,
    ) -> Vec<String> {
        let time = end.saturating_duration_since(Env::system().now()).max(MIN_TIME);
        let flushes = self.0.into_iter().map(|it| it.finish(time, has_finished, hurry));
        let missing = join_all(flushes).await.concat();
        for cause in &missing {
            tracing::warn!(cause = %Escaped(cause), "stop not confirmed; finished work may be repeated");
        }
        missing
    }
}

impl Watched {
    async fn finish(
        mut self,
        time: Duration,
        has_finished: bool,
        hurry: &CancellationToken,
    ) -> Vec<String> {
        let flush = async |time| self.transport.flush_pending(time)?.await.err();
        let hurried = async {
            hurry.cancelled().await;
            sleep(HURRIED_TIME).await;
        };
        let error = tokio::select! {
            biased;
            error = flush(time) => error,
            // With a deadline of zero, the flush only lists what is unconfirmed.
            () = hurried => flush(Duration::ZERO).await,
        };
        let mut queues = BTreeSet::new();
        while let Some(Some(event)) = unconstrained(self.events.next()).now_or_never() {
            match event {
                TransportEvent::UnconfirmedSettlements { queue } => queues.insert(queue),
                // If no handler has finished, the settlement was a requeue, and the broker has requeued the message anyway.
                TransportEvent::StaleSettlement { queue } if has_finished => queues.insert(queue),
                _ => continue,
            };
        }
        let lost = queues.into_iter().map(|queue| {
            format!("the consumer of '{queue}' was lost before the broker had its last settlements")
        });
        error.map(|it| it.message().to_owned()).into_iter().chain(lost).collect()
    }
}

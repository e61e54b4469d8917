//! Reports interruptions of ephemeral subscriptions.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::{
    StreamExt,
    future::BoxFuture,
    stream::{BoxStream, Stream},
};
use postrider_core::{Env, Escaped, TransportEvent};
use tokio_util::sync::CancellationToken;

use crate::{consumer::catch_panic, error::HandlerError};

/// A period in which an [ephemeral subscription](super::Subscription::ephemeral) had no queue. Events that were
/// published during that time did not reach this instance.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// Cause of the interruption.
    pub cause: String,
    /// When the client detected the lost connection. The connection may have been broken earlier, by up to the
    /// heartbeat timeout. Equals [`restored_at`](Self::restored_at) if the time is unknown.
    pub lost_at: DateTime<Utc>,
    /// When the subscription was restored.
    pub restored_at: DateTime<Utc>,
}

impl Gap {
    /// Returns the time between [`lost_at`](Self::lost_at) and [`restored_at`](Self::restored_at).
    #[must_use]
    pub fn duration(&self) -> Duration {
        (self.restored_at - self.lost_at).to_std().unwrap_or_default()
    }
}

pub(super) type GapHandler =
    Arc<dyn Fn(Gap) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// Calls `handler` for each gap, until `stop` is cancelled.
pub(super) async fn report(
    events: BoxStream<'static, TransportEvent>,
    queue: String,
    env: Env,
    handler: GapHandler,
    stop: CancellationToken,
) {
    let reporting = async {
        let mut gaps = std::pin::pin!(gaps(events, queue, env));
        while let Some(gap) = gaps.next().await {
            if let Err(error) = catch_panic(handler(gap)).await {
                tracing::error!(error = %Escaped(&error), "gap handler failed");
            }
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = reporting => {}
    }
}

pub(super) fn gaps(
    events: BoxStream<'static, TransportEvent>,
    queue: String,
    env: Env,
) -> impl Stream<Item = Gap> {
    let lost: Option<(String, DateTime<Utc>)> = None;
    let state = (events, queue, env, lost);
    futures_util::stream::unfold(state, |(mut events, queue, env, mut lost)| async move {
        loop {
            let cause = match events.next().await? {
                TransportEvent::Lost { cause } => {
                    lost.get_or_insert_with(|| (cause, env.timestamp()));
                    continue;
                }
                TransportEvent::Restored { .. } => "the connection was lost".to_owned(),
                // The missed events may include a lost connection.
                TransportEvent::Missed { events } => {
                    format!("{events} connection events were missed")
                }
                // The queue can be restored later than the connection.
                TransportEvent::ResourceRestored { entity } if entity.contains(&queue) => {
                    "the queue of the subscription was missing".to_owned()
                }
                _ => continue,
            };
            let restored_at = env.timestamp();
            let (cause, lost_at) = lost.take().unwrap_or((cause, restored_at));
            return Some((Gap { cause, lost_at, restored_at }, (events, queue, env, lost)));
        }
    })
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    async fn causes(events: Vec<TransportEvent>) -> Vec<String> {
        let events = stream::iter(events).boxed();
        gaps(events, "watch.7".to_owned(), Env::simulated(7)).map(|gap| gap.cause).collect().await
    }

    fn lost(cause: &str) -> TransportEvent {
        TransportEvent::Lost { cause: cause.to_owned() }
    }

    #[tokio::test]
    async fn reports_one_gap_for_each_interruption() {
        let restored = TransportEvent::Restored { epoch: 2 };
        let gaps = causes(vec![lost("reset"), lost("again"), restored.clone(), restored.clone()]);
        assert_eq!(gaps.await, ["reset", "the connection was lost"]);
        let gaps = causes(vec![TransportEvent::Unblocked, TransportEvent::Missed { events: 3 }]);
        assert_eq!(gaps.await, ["3 connection events were missed"]);
        let queue = |entity: &str| TransportEvent::ResourceRestored { entity: entity.to_owned() };
        let gaps =
            causes(vec![lost("reset"), restored, queue("queue 'x'"), queue("queue 'watch.7'")]);
        assert_eq!(gaps.await, ["reset", "the queue of the subscription was missing"]);
        assert_eq!(causes(vec![lost("not restored yet")]).await, Vec::<String>::new());
    }
}

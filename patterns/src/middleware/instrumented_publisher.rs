use std::{collections::VecDeque, fmt, sync::Arc};

use postrider_core::{
    Confirm, Env, Envelope, Error, ErrorKind, Publisher, Result, Transport, Verdict,
};
use tracing::Instrument;

use super::{Defaults, PublisherMiddleware};
use crate::{
    background::stalls::mark_call,
    background::turn::allow_effect,
    error::class_of,
    telemetry::{Operation, System},
};

/// That of a publisher by default. On PostgreSQL, it is also the largest batch.
const WINDOW: usize = 1_000;

/// Publishes events and tasks, each with a span and metrics.
pub(crate) struct InstrumentedPublisher {
    /// Without spans and metrics.
    pub(crate) inner: Arc<dyn Publisher>,
    env: Env,
    system: System,
    check: Box<dyn Fn(Verdict) -> Result<()> + Send + Sync>,
}

impl fmt::Debug for InstrumentedPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstrumentedPublisher").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl InstrumentedPublisher {
    /// `check` decides which verdicts are errors.
    pub(crate) fn new(
        inner: Arc<dyn Publisher>,
        transport: &dyn Transport,
        check: impl Fn(Verdict) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        let (env, system) = (transport.env().clone(), System::of(transport));
        Self { inner, env, system, check: Box::new(check) }
    }

    pub(crate) async fn publish(&self, envelope: Envelope) -> Result<()> {
        let sent = self.send(envelope).await?;
        self.confirmed(sent).await
    }

    /// Publishes messages in order until one fails, and waits for all verdicts. Counts those before the first failure.
    pub(crate) async fn publish_each<E: From<Error>>(
        &self,
        messages: impl Iterator<Item = Result<Envelope, E>>,
        accepted: &mut usize,
    ) -> Result<(), E> {
        let mut unconfirmed = VecDeque::with_capacity(messages.size_hint().0.min(WINDOW));
        let (mut failed, mut has_gap) = (None, false);
        for message in messages {
            if unconfirmed.len() >= WINDOW
                && let Some(sent) = unconfirmed.pop_front()
            {
                if let Err(error) = self.confirmed(sent).await {
                    (failed, has_gap) = (Some(error.into()), true);
                    break;
                }
                *accepted += 1;
            }
            let sent = match message {
                Ok(envelope) => self.send(envelope).await.map_err(E::from),
                Err(error) => Err(error),
            };
            match sent {
                Ok(sent) => unconfirmed.push_back(sent),
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        for sent in unconfirmed {
            if let Err(error) = self.confirmed(sent).await {
                failed.get_or_insert(error.into());
                has_gap = true;
            }
            *accepted += usize::from(!has_gap);
        }
        failed.map_or(Ok(()), Err)
    }

    /// Publishes messages in order, and returns the result of each.
    pub(crate) async fn publish_all(&self, envelopes: &[Envelope]) -> Vec<Result<()>> {
        let mut unconfirmed = Vec::with_capacity(envelopes.len());
        for envelope in envelopes {
            match self.send(envelope.clone()).await {
                // Each further message would wait for the broker as long.
                Err(error) if error.is_retryable() => {
                    let not_sent = |_| Err(Error::new(ErrorKind::Unavailable, "send", "not sent"));
                    unconfirmed.push(Err(error));
                    unconfirmed.extend((unconfirmed.len()..envelopes.len()).map(not_sent));
                    break;
                }
                sent => unconfirmed.push(sent),
            }
        }
        let mut results = Vec::with_capacity(envelopes.len());
        for sent in unconfirmed {
            results.push(async { self.confirmed(sent?).await }.await);
        }
        results
    }

    async fn send(&self, mut envelope: Envelope) -> Result<(Operation, Confirm)> {
        allow_effect("publish")?;
        let Envelope { address, message, .. } = &mut envelope;
        let operation = Operation::send(&self.env, &self.system, address, message);
        let _call = mark_call();
        match self.inner.send(envelope).instrument(operation.span()).await {
            Ok(confirm) => Ok((operation, confirm)),
            Err(error) => {
                operation.end(Some(class_of(&error).as_str()));
                Err(error)
            }
        }
    }

    async fn confirmed(&self, (operation, confirm): (Operation, Confirm)) -> Result<()> {
        let _call = mark_call();
        let result = (self.check)(confirm.await);
        operation.end(result.as_ref().err().map(|error| class_of(error).as_str()));
        result
    }
}

/// Wraps the publisher of a pattern in the [default](Defaults::with_publisher) and its own middleware. The first one is
/// the outermost.
pub(crate) fn around_publisher(
    transport: &dyn Transport,
    middleware: &[Arc<dyn PublisherMiddleware>],
    publisher: Arc<dyn Publisher>,
) -> Arc<dyn Publisher> {
    let defaults = Defaults::find(transport).into_iter();
    let layers = defaults.flat_map(|defaults| &defaults.publisher_middleware).chain(middleware);
    layers.rev().fold(publisher, |inner, layer| layer.around(inner, transport.env()))
}

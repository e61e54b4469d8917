//! Finds out whether the servers of a command or query consume a standby queue, or their own.

use std::{collections::HashMap, sync::Arc, time::Duration};

use postrider_core::{
    Address, Envelope, Error, ErrorKind, Escaped, Exchange, Message, Publisher, PublisherOptions,
    ReplyAddress, Result, Topology, Transport, Verdict,
};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::{
    io::{
        declare_quietly,
        standby::{self, LOOKUP_TIMEOUT},
    },
    message::Naming,
};

/// Each refusal is an error in the broker's log, and uses up a channel.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(60 * 60);

enum Access {
    /// A publisher of its own, because a refused message can end its channel.
    Open(Arc<dyn Publisher>),
    RefusedAt(Instant),
}

pub(super) struct StandbyProbe {
    transport: Arc<dyn Transport>,
    naming: Naming,
    replies: ReplyAddress,
    /// By name of the standby exchange.
    exchanges: Mutex<HashMap<String, Access>>,
}

impl StandbyProbe {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        naming: Naming,
        replies: ReplyAddress,
    ) -> Self {
        Self { transport, naming, replies, exchanges: Mutex::default() }
    }

    /// Sends a [ping](standby::ping), if [`is_open`](Self::is_open) has found the exchange usable. Cancellation safe.
    pub(super) async fn ping(&self, address: &Address) {
        let sending = async {
            let exchange = standby::name(address.exchange_name());
            let publisher = match self.exchanges.lock().await.get(&exchange) {
                Some(Access::Open(publisher)) => Arc::clone(publisher),
                _ => return Ok(()),
            };
            let ping = standby::ping(address, &self.replies.get().await?);
            publisher.send(ping).await.map(drop)
        };
        if let Ok(Err(error)) = timeout(LOOKUP_TIMEOUT, sending).await {
            tracing::debug!(error = %Escaped(&error), "ping not sent");
        }
    }

    /// Returns `None` if the broker does not answer in time. Cancellation safe.
    pub(super) async fn is_open(&self, address: &Address) -> Option<bool> {
        let exchange = standby::name(address.exchange_name());
        let probing = self.probe(&exchange, standby::probe_key(address.routing_key()));
        match timeout(LOOKUP_TIMEOUT, probing).await.ok()? {
            Ok(is_open) => Some(is_open),
            Err(error) if error.is_retryable() => None,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.exchanges.lock().await.remove(&exchange);
                Some(false)
            }
            Err(error) => {
                tracing::warn!(
                    exchange, error = %Escaped(&error),
                    "cannot use standby queues; requests fail while the node of their queue is down"
                );
                let refused = Access::RefusedAt(self.transport.env().now());
                self.exchanges.lock().await.insert(exchange, refused);
                Some(false)
            }
        }
    }

    async fn probe(&self, exchange: &str, key: String) -> Result<bool> {
        let Some(publisher) = self.publisher(exchange).await? else { return Ok(false) };
        let address = Address::exchange(exchange.to_owned(), key);
        let probe = Envelope::new(address, Message::new("").transient());
        match publisher.send(probe).await?.await {
            Verdict::Unroutable => Ok(false),
            Verdict::Rejected(reason) if reason.contains("exchange '") => {
                let is_missing = reason.contains("no exchange");
                let kind = if is_missing { ErrorKind::NotFound } else { ErrorKind::Unauthorized };
                Err(Error::new(kind, "publish", reason))
            }
            verdict => verdict.into_result().map(|()| true),
        }
    }

    async fn publisher(&self, exchange: &str) -> Result<Option<Arc<dyn Publisher>>> {
        let mut exchanges = self.exchanges.lock().await;
        match exchanges.get(exchange) {
            Some(Access::Open(publisher)) => return Ok(Some(Arc::clone(publisher))),
            Some(Access::RefusedAt(at))
                if self.transport.env().now() < *at + PAUSE_AFTER_REFUSAL =>
            {
                return Ok(None);
            }
            _ => {}
        }
        let topology = Topology::new().exchange(Exchange::direct(exchange.to_owned()));
        declare_quietly(&*self.transport, &self.naming, &topology).await?;
        let publisher = self.transport.publisher(PublisherOptions::default()).await?;
        exchanges.insert(exchange.to_owned(), Access::Open(Arc::clone(&publisher)));
        Ok(Some(publisher))
    }
}

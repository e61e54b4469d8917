//! Routers, splitters and aggregators as parts of a service.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use tokio_util::sync::CancellationToken;

use super::{
    host::Service,
    part::{Part, Started, Starting, starting},
    patterns::consumers,
};
use crate::{
    consumer::{ConsumerPlan, Gauge, StopReport},
    routing::{Aggregator, Flow, Router, Splitter},
    store::Store,
};

impl Service {
    /// Adds a router, named `router {queues}`. Requires the feature `routing`.
    pub fn router(self, router: Router) -> Self {
        self.add(router)
    }

    /// Adds a splitter, named `splitter {queues}`. Requires the feature `routing`.
    pub fn splitter(self, splitter: Splitter) -> Self {
        self.add(splitter)
    }

    /// Adds an aggregator, named `aggregator {queues}`. Requires the feature `routing`.
    pub fn aggregator(self, aggregator: Aggregator) -> Self {
        self.add(aggregator)
    }
}

consumers! {
    Router: |it: &Router| format!("router {}", it.input().queue_names().join(", ")), None,
        fn set_default_store(&mut self, store: &Arc<dyn Store>) { self.set_default_store(store) };
    Splitter: |it: &Splitter| format!("splitter {}", it.input().queue_names().join(", ")), None,
        fn set_default_store(&mut self, store: &Arc<dyn Store>) { self.set_default_store(store) };
    Aggregator: |it: &Aggregator| format!("aggregator {}", it.input().queue_names().join(", ")),
        Some("its open groups would time out without their remaining messages");
}

impl Started for Flow {
    fn gauges(&self) -> Vec<Gauge> {
        self.gauges()
    }

    fn stop(
        self: Box<Self>,
        deadline: Duration,
        abort: &CancellationToken,
    ) -> BoxFuture<'_, StopReport> {
        Box::pin(self.stop_or(deadline, abort))
    }
}
